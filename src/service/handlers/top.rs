//! Handles `mokv.v1.Admin/Top`: collects the load reports of all members (`record/counters.rs`),
//! and adds them up for the command `mokv top`.
//!
//! A report has a *row* for each of the busiest clients, prefixes and keys. A row holds rates per
//! second, and one call as an example.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use prost::Message;

use super::overview::max_wait_ms;
use crate::proto::mokv::v1::{Rates, TopRequest, TopResponse, TopRow};
use crate::service::context::{
    BudgetKind, CallStream, HandlerContext, HandlerReply, HandlerResult, POLL_MS, StreamStep,
    Suspend,
};

pub(crate) fn top(
    _: &TopRequest,
    cx: &mut HandlerContext<'_>,
) -> HandlerResult<HandlerReply<TopRequest, Box<TopResponse>>> {
    cx.replica.request_usage(cx.now_ms);
    Ok(HandlerReply::Stream(Box::new(TopStream { asked_ms: cx.now_ms })))
}

/// Waits for the reports of the members.
struct TopStream {
    asked_ms: u64,
}

impl CallStream<TopRequest, Box<TopResponse>> for TopStream {
    fn next(&mut self, cx: &mut HandlerContext<'_>) -> HandlerResult<StreamStep<Box<TopResponse>>> {
        if !cx.replica.has_usages(self.asked_ms) && cx.now_ms < self.asked_ms + max_wait_ms(cx) {
            return Err(Suspend::Sleep(POLL_MS));
        }
        let report = |id| TopResponse::decode(cx.replica.usage_of(id, cx.now_ms)?).ok();
        let response = merge(
            cx.replica.listed_servers().into_iter().map(|server| (server.name, report(server.id))),
        );
        cx.reserve(BudgetKind::ResponseBytes, response.encoded_len())?;
        Ok(StreamStep::Last(Box::new(response)))
    }
}

/// Merges the reports of the members, each given with its member's name. A member without a report
/// is listed as missing.
fn merge(members: impl Iterator<Item = (String, Option<TopResponse>)>) -> TopResponse {
    let mut all = TopResponse::default();
    let mut counted_ms = Vec::new();
    for (name, report) in members {
        let Some(mut report) = report else {
            all.missing_members.push(name);
            continue;
        };

        let rows = [&mut report.clients, &mut report.prefixes, &mut report.keys];
        let examples = rows.into_iter().flatten().map(|row| &mut row.example);
        let calls = examples.chain(report.watches.iter_mut().map(|watch| &mut watch.call));
        calls.flatten().for_each(|call| call.member.clone_from(&name));

        counted_ms.push(report.counted_ms);
        add(&mut all.total, report.total);
        all.clients.append(&mut report.clients);
        all.prefixes.append(&mut report.prefixes);
        all.keys.append(&mut report.keys);
        all.watches.append(&mut report.watches);
        all.watch_count = all.watch_count.saturating_add(report.watch_count);
    }

    all.watches.sort_by_key(|watch| Reverse(watch.behind_revisions));
    let caller =
        |row: &TopRow| row.example.as_ref().map(|call| (call.user.clone(), call.agent.clone()));
    TopResponse {
        counted_ms: counted_ms.into_iter().min().unwrap_or(0),
        clients: merge_rows(all.clients, caller),
        prefixes: without_repeats(merge_rows(all.prefixes, |_| ())),
        keys: merge_rows(all.keys, |_| ()),
        ..all
    }
}

/// Adds up the rows that have the same name and the same `kind`. A merged row keeps the example
/// call of the row with the most bytes.
fn merge_rows<K: Ord>(mut rows: Vec<TopRow>, kind: impl Fn(&TopRow) -> K) -> Vec<TopRow> {
    let bytes = |row: &TopRow| row.rates.unwrap_or_default().bytes;
    rows.sort_by(|a, b| bytes(b).total_cmp(&bytes(a)));
    let mut merged = BTreeMap::new();
    for row in rows {
        match merged.entry((row.name.clone(), kind(&row))) {
            Entry::Vacant(entry) => _ = entry.insert(row),
            Entry::Occupied(entry) => add(&mut entry.into_mut().rates, row.rates),
        }
    }
    merged.into_values().collect()
}

/// Drops each prefix whose call rate equals that of a longer prefix, because its row adds no
/// information. `rows` must be sorted by name.
fn without_repeats(rows: Vec<TopRow>) -> Vec<TopRow> {
    let calls = |row: &TopRow| row.rates.unwrap_or_default().calls;
    let is_repeated = |at: usize| {
        let mut longer =
            rows[at + 1..].iter().take_while(|row| row.name.starts_with(&rows[at].name));
        longer.any(|row| (calls(row) - calls(&rows[at])).abs() < 1e-6 * calls(row))
    };
    (0..rows.len()).filter(|at| !is_repeated(*at)).map(|at| rows[at].clone()).collect()
}

fn add(sum: &mut Option<Rates>, rates: Option<Rates>) {
    let sum = sum.get_or_insert_default();
    let rates = rates.unwrap_or_default();
    sum.calls += rates.calls;
    sum.bytes += rates.bytes;
    sum.seconds += rates.seconds;
    sum.errors += rates.errors;
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::mokv::v1::TopCall;

    fn row(name: &'static str, user: &str, bytes: f64) -> TopRow {
        let example = Some(TopCall { user: user.to_owned(), ..TopCall::default() });
        TopRow {
            name: name.into(),
            rates: Some(Rates { calls: 1.0, bytes, ..Rates::default() }),
            example,
        }
    }

    #[test]
    fn rows_of_several_members_add_up_and_a_silent_member_is_named() {
        let report = |user, bytes, counted_ms| {
            let clients = vec![row("10.0.0.1", user, bytes)];
            let keys = vec![row("k", user, bytes)];
            Some(TopResponse { counted_ms, clients, keys, ..TopResponse::default() })
        };
        let members = [("a", report("ann", 1.0, 9)), ("b", None), ("c", report("bob", 5.0, 7))];
        let all = merge(members.into_iter().map(|(name, report)| (name.to_owned(), report)));
        assert_eq!(
            (all.counted_ms, all.missing_members, all.clients.len()),
            (7, vec!["b".into()], 2)
        );
        let [TopRow { rates: Some(rates), example: Some(example), .. }] = &all.keys[..] else {
            panic!("{:?}", all.keys)
        };
        assert_eq!(
            (rates.calls, rates.bytes, &*example.user, &*example.member),
            (2.0, 6.0, "bob", "c")
        );
    }
}
