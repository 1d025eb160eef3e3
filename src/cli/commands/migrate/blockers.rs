//! Finds the members and alarms of an etcd cluster that block a migration in place, for
//! `mokv migrate check`. In such a migration, etcd is *frozen* by a special alarm that stops all
//! writes, and mökv then starts on its data directories.
//!
//! mökv imports the members from etcd's database, which in an older etcd can differ from the member
//! list that it reports. For example, 3.5.1 to 3.5.19 do not store the promotion of a learner.

use std::collections::BTreeSet;

use mokv_client::etcdserverpb::{AlarmType, Member};

use super::members::label;
use crate::backup::{FREEZE_MEMBER_ID, StoredCluster};
use crate::cli::client::ClientArgs;
use crate::cli::quoting::quote;

/// Returns a message with a remedy for each problem that prevents migrating this etcd cluster to
/// mökv, such as an alarm, a learner or a duplicate name. `listed` is etcd's `MemberList` response,
/// and `stored` has the members and alarms in its database file.
pub(super) fn find(listed: &[Member], stored: &StoredCluster, client: &ClientArgs) -> Vec<String> {
    let mut blockers = Vec::from_iter(
        stored.alarms.iter().filter_map(|alarm| describe_other_alarm(*alarm, client)),
    );

    for member in listed {
        let name = label(member);
        let id = member.id;
        let remove = client.etcdctl_advice("member remove").operand(format!("{id:x}"));
        if member.name.is_empty() {
            blockers
                .push(format!("{name} was added and has not started; start it, or run `{remove}`"));
        } else if member.is_learner {
            blockers.push(format!("{name} is a learner; promote it, or run `{remove}`"));
        }
    }

    let mut names = BTreeSet::new();
    let duplicate_names = listed
        .iter()
        .map(|member| &member.name)
        .filter(|name| !name.is_empty() && !names.insert(*name));
    blockers.extend(BTreeSet::from_iter(duplicate_names).iter().map(|name| {
        format!(
            "several members have the name {}; restart each with a --name of its own",
            quote(name)
        )
    }));

    // Up to version 3.5, etcd serves `MemberList` from its v2 store, but mökv imports the members
    // from etcd's v3 database file. Report each member on which the two disagree, because mökv
    // would start with another membership than the one that the operator sees.
    let member_entry =
        |id, urls: &[String], is_learner| (id, BTreeSet::from_iter(urls.to_vec()), is_learner);
    let listed =
        listed.iter().map(|member| member_entry(member.id, &member.peer_urls, member.is_learner));
    let stored = stored
        .members
        .iter()
        .map(|member| member_entry(member.id, &member.peer_urls, member.is_learner));
    let differing = &BTreeSet::from_iter(listed) ^ &BTreeSet::from_iter(stored);
    blockers.extend(BTreeSet::from_iter(differing.iter().map(|(id, ..)| *id)).iter().map(|id| {
        format!(
            "etcd's database and its member list disagree on member {id:x}; if that lasts, upgrade \
             an older etcd to the newest 3.5, one member at a time, which repairs its database, or \
             migrate from a snapshot (docs/migrate.md)"
        )
    }));
    blockers
}

/// Returns a warning if this response to `GET /v2/keys/` lists keys, or requires a login and so may
/// hide some.
pub(super) fn v2_keys_warning((status, body): (u16, String)) -> Option<String> {
    let finding = match status {
        200 if body.contains(r#""nodes":[{"#) => "has",
        401 => "may have",
        _ => return None,
    };
    Some(format!(
        "etcd {finding} keys of the v2 API, which are neither frozen nor migrated; move them and \
         their clients to the v3 API first"
    ))
}

/// Returns a message that tells the operator to clear an etcd alarm, given as its member id and its
/// `AlarmType`. Returns `None` for the alarm that `mokv migrate freeze` raises on purpose, to stop
/// writes during the migration.
pub(super) fn describe_other_alarm(
    (member, kind): (u64, i32),
    client: &ClientArgs,
) -> Option<String> {
    let name = AlarmType::try_from(kind)
        .map_or("of an unknown type", |alarm_type| alarm_type.as_str_name());
    ((member, kind) != (FREEZE_MEMBER_ID, AlarmType::Corrupt.into())).then(|| {
        format!(
            "member {member:x} has the alarm {name}; fix its cause, then run `{}`",
            client.etcdctl_advice("alarm disarm")
        )
    })
}

#[cfg(test)]
mod tests {
    use clap::{Args, FromArgMatches};

    use super::*;
    use crate::backup::StoredMember;

    type Change = fn(&mut Vec<Member>, &mut StoredCluster);

    /// Applies `change` to a healthy cluster, and returns the causes of the resulting blockers.
    fn causes(change: Change) -> Vec<String> {
        let mut listed = Vec::new();
        let mut stored = StoredCluster::default();
        for id in [0xa, 0xb] {
            let name = format!("m\n{id}");
            let peer_urls = vec![format!("http://one:{id}"), format!("http://two:{id}")];
            listed.push(Member { id, name, peer_urls: peer_urls.clone(), ..Member::default() });
            stored.members.push(StoredMember { id, peer_urls, ..StoredMember::default() });
        }
        change(&mut listed, &mut stored);
        let cause = |text: &String| text.split_once("; ").expect("it has a remedy").0.to_owned();
        let options =
            ClientArgs::augment_args(clap::Command::new("mokv")).get_matches_from(["mokv"]);
        let client = ClientArgs::from_arg_matches(&options).expect("they have defaults");
        find(&listed, &stored, &client).iter().map(cause).collect()
    }

    #[test]
    fn a_freeze_and_the_order_of_members_and_urls_do_not_block() {
        let blockers = causes(|listed, stored| {
            listed.reverse();
            listed[0].peer_urls.reverse();
            stored.alarms.push((FREEZE_MEMBER_ID, AlarmType::Corrupt.into()));
        });
        assert_eq!(blockers, [""; 0]);
    }

    #[test]
    fn all_alarms_learners_and_unstarted_members_are_named() {
        let blockers = causes(|listed, stored| {
            stored.alarms = vec![(0xa, AlarmType::Corrupt.into()), (0xb, 9)];
            listed[0].is_learner = true;
            stored.members[0].is_learner = true;
            listed[1].name.clear();
        });
        let expected = [
            "member a has the alarm CORRUPT",
            "member b has the alarm of an unknown type",
            r#"member "m\n10" is a learner"#,
            "member b was added and has not started",
        ];
        assert_eq!(blockers, expected);
    }

    #[test]
    fn members_need_different_names() {
        let blockers =
            causes(|listed, _| listed.iter_mut().for_each(|it| it.name = "a".to_owned()));
        assert_eq!(blockers, [r#"several members have the name "a""#]);
    }

    #[test]
    fn the_database_must_have_the_listed_members() {
        let changes: [Change; 4] = [
            |listed, _| listed.truncate(1),
            |_, stored| stored.members.truncate(1),
            |_, stored| stored.members[1].is_learner = true,
            |_, stored| stored.members[1].peer_urls.truncate(1),
        ];
        for change in changes {
            assert_eq!(
                causes(change),
                ["etcd's database and its member list disagree on member b"]
            );
        }
    }
}
