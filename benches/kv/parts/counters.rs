//! Compares adds, puts with a TTL and renewing reads with a plain put, and with the same jobs on
//! Valkey.
//!
//! | row | mökv | Valkey |
//! |---|---|---|
//! | `counters-put`, `counters-put-new` | `set` | `SET` |
//! | `counters-add`, `counters-hot-add` | `add` | `INCRBY` |
//! | `counters-bounded` | `add_with`, with both bounds and a TTL | a Lua script |
//! | `counters-ttl`, `counters-ttl-new` | `set_with_ttl` | `SET` with `EX` |
//! | `counters-renew` | `get_and_renew` | `GETEX` |
//! | `counters-hot-swap` | `update`, a compare-and-swap loop | |
//!
//! Each measurement of mökv has a new cluster. In a shared one, a job would pay for the snapshots
//! of the history that earlier jobs have left.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::{Duration, Instant};

use mokv::prng::Prng;
use mokv::proto::etcdserverpb::PutRequest;
use mokv_client::{AddOptions, Client, Options, RangeRequest};

use self::CounterCall::{Add, BoundedAdd, Put, PutWithTtl, Renew, Swap};
use self::KeyPattern::{Hot, New, Uniform};
use super::{BenchPart, BenchSession, MOKV};
use crate::keys::{self, KEYS, VALUE};
use crate::report::number;
use crate::store::TlsMode;
use crate::valkey::{self, ValkeyCluster, ValkeyConnection};
use crate::{Result, load};

pub(super) const PART: BenchPart =
    BenchPart { name: "counters", rows: || ROWS.map(|row| row.name.into()).into(), run };

const PLAIN_PUT: &str = "counters-put";
const HOT_SWAP: &str = "counters-hot-swap";
const ROWS: [CounterRow; 9] = [
    CounterRow { name: PLAIN_PUT, call: Put, keys: Uniform },
    CounterRow { name: "counters-add", call: Add, keys: Uniform },
    CounterRow { name: "counters-bounded", call: BoundedAdd, keys: Uniform },
    CounterRow { name: "counters-ttl", call: PutWithTtl, keys: Uniform },
    CounterRow { name: "counters-renew", call: Renew, keys: Uniform },
    CounterRow { name: "counters-put-new", call: Put, keys: New },
    CounterRow { name: "counters-ttl-new", call: PutWithTtl, keys: New },
    CounterRow { name: HOT_SWAP, call: Swap, keys: Hot },
    CounterRow { name: "counters-hot-add", call: Add, keys: Hot },
];

const PIPELINED: &str = "mökv, pipelined";
const UNARY: &str = "mökv, unary";
const VALKEY: &str = "Valkey, defaults";
const WAITING_VALKEY: &str = "Valkey, appendfsync always and WAIT 1";
const VARIANTS: [&str; 4] = [PIPELINED, UNARY, VALKEY, WAITING_VALKEY];

/// The calls in flight, on many keys and on the hot key.
const TASKS: usize = 1000;
const HOT_TASKS: usize = 50;
const AMOUNT: i64 = 7;
/// The upper bound of a bounded add, which no counter reaches.
const MAX_SUM: i64 = 1_000_000_000;
const TTL_S: i64 = 3600;
const TTL: Duration = Duration::from_secs(TTL_S.cast_unsigned());
/// The approximate number of keys that are checked after a measurement.
const SAMPLE_KEYS: usize = 100;
/// Valkey's bounded add. Its arguments are the amount, the two bounds and the TTL.
const BOUNDED_ADD_SCRIPT: &str = "
    local sum = (redis.call('GET', KEYS[1]) or 0) + ARGV[1]
    if sum < tonumber(ARGV[2]) or sum > tonumber(ARGV[3]) then return false end
    redis.call('INCRBY', KEYS[1], ARGV[1])
    redis.call('EXPIRE', KEYS[1], ARGV[4], 'NX')
    return sum";

#[derive(Clone, Copy)]
struct CounterRow {
    name: &'static str,
    call: CounterCall,
    keys: KeyPattern,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum CounterCall {
    Put,
    PutWithTtl,
    Add,
    BoundedAdd,
    Renew,
    Swap,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum KeyPattern {
    /// Each call chooses one of [`KEYS`] existing keys.
    Uniform,
    /// Each call creates a key, in a store that starts with [`KEYS`] keys.
    New,
    /// All calls use one key.
    Hot,
}

fn run(bench: &mut BenchSession<'_>, names: &[String]) -> Result<()> {
    let named = || ROWS.into_iter().filter(|row| names.iter().any(|name| name == row.name));
    let is_needed = |row: &CounterRow| {
        named().any(|named_row| [named_row.name, named_row.reference()].contains(&row.name))
    };
    let rows_of = |variant: &'static str| {
        Vec::from_iter(ROWS.into_iter().filter(|row| is_needed(row) && row.runs_on(variant)))
    };
    let variants = if bench.options.alone { &VARIANTS[..2] } else { &VARIANTS[..] };

    for variant in bench.round_order(variants) {
        match variant {
            PIPELINED | UNARY => measure_mokv(bench, variant, &rows_of(variant))?,
            _ => measure_valkey(bench, variant, &rows_of(variant))?,
        }
    }

    for &variant in variants {
        let line = |row: CounterRow| {
            let cells = ["per_second", "cpu_us"].map(|figure| {
                let [own, reference] = [row.name, row.reference()]
                    .map(|name| bench.report.median(name, variant, figure));
                [number(own), number(own / reference)]
            });
            [vec![row.name.to_owned()], cells.concat()].concat()
        };
        let lines = Vec::from_iter(rows_of(variant).into_iter().map(line));
        let title = format!("{variant}. Ratios are to {PLAIN_PUT}, or on one key to {HOT_SWAP}:");
        bench.report.table(
            &title,
            "job | requests/s | ratio | CPU per request, µs | ratio",
            &lines,
        );
    }
    Ok(())
}

fn measure_mokv(bench: &mut BenchSession<'_>, variant: &str, rows: &[CounterRow]) -> Result<()> {
    for &row in rows {
        let store = bench.start(MOKV, &[], TlsMode::Off)?;
        let put = |key| PutRequest {
            key: key_name(key).into(),
            value: row.call.value_after(0).into(),
            ttl: row.call.has_ttl().then_some(TTL_S),
            remaining_ttl: row.call.has_ttl().then_some(TTL_S / 2),
            ..PutRequest::default()
        };
        keys::put_all(&store.leader, (0..row.initial_keys()).map(put))?;
        store.settle()?;

        let figures = load::block_on(bench.duration, async {
            // A compare-and-swap loop may lose for the whole measurement.
            let options = Options { timeout: Duration::from_mins(1), ..Options::default() };
            let client = Client::connect([store.leader.clone()], options).await?;
            let client = if variant == UNARY { client.without_pipelining() } else { client };
            let before = client.range(RangeRequest::new("any")).await?.revision();

            let clients = vec![client.clone(); row.tasks()];
            let (figures, calls) = measure(row, clients, bench.duration, || store.cpu()).await?;

            let written = client.range(RangeRequest::new("any")).await?.revision() - before;
            let answered = if row.call == Renew { 0 } else { calls as u64 };
            if written != answered {
                return Err(format!("{answered} writes were answered, {written} applied").into());
            }
            Ok(figures)
        })?;
        bench.report.record(row.name, variant, &figures);
    }
    Ok(())
}

fn measure_valkey(bench: &mut BenchSession<'_>, variant: &str, rows: &[CounterRow]) -> Result<()> {
    let waits = variant == WAITING_VALKEY;
    let settings = if waits { valkey::SYNCED } else { &[] };
    let cluster = ValkeyCluster::start_empty(&bench.data.join("valkey"), settings)?;

    for &row in rows {
        let (figures, _) = load::block_on(bench.duration, async {
            fill_valkey(&mut cluster.connect().await?, row).await?;

            let mut clients = Vec::new();
            for _ in 0..row.tasks() / ValkeyJobClient::BATCH {
                let mut connection = cluster.connect().await?;
                connection.queue(&["SCRIPT", "LOAD", BOUNDED_ADD_SCRIPT])?;
                let script_hash = connection.replies().await?.concat();
                clients.push(ValkeyJobClient { connection, script_hash, waits });
            }
            measure(row, clients, bench.duration, || cluster.cpu()).await
        })?;
        bench.report.record(row.name, variant, &figures);
    }
    Ok(())
}

/// Replaces all keys by the initial keys of `row`, and waits until both replicas have them.
async fn fill_valkey(connection: &mut ValkeyConnection, row: CounterRow) -> Result<()> {
    let value = row.call.value_after(0);
    let remaining = (TTL_S / 2).to_string();

    connection.queue(&["FLUSHALL"])?;
    for key in (0..row.initial_keys()).map(key_name) {
        if row.call.has_ttl() {
            connection.queue(&["SET", &key, &value, "EX", &remaining])?;
        } else {
            connection.queue(&["SET", &key, &value])?;
        }
    }
    connection.queue(&["WAIT", "2", "0"])?;
    connection.replies().await.map(drop)
}

/// Measures a closed loop, and checks its effects. Returns the figures, and the number of calls
/// with those of the warm-up.
async fn measure<C: JobClient>(
    row: CounterRow,
    clients: Vec<C>,
    duration: Duration,
    cpu: impl Fn() -> Result<Duration>,
) -> Result<([(&'static str, f64); 2], usize)> {
    let calls = vec![0; row.initial_keys()];
    let ledger = Rc::new(RefCell::new(CallLedger { row, prng: load::fresh_prng(), calls }));

    // mökv starts a TTL up to 200 ms after its call. After a longer warm-up, the measurement
    // inherits as much of this work as it leaves undone.
    let (clients, _) = closed_loop(clients, &ledger, duration / 4).await?;

    let before = cpu()?;
    let (mut clients, in_time) = closed_loop(clients, &ledger, duration).await?;
    let figures = [
        ("per_second", in_time as f64 / duration.as_secs_f64()),
        ("cpu_us", load::micros_each(cpu()? - before, in_time + row.tasks())),
    ];

    let calls = ledger.borrow().calls.clone();
    for (key, &count) in calls.iter().enumerate().step_by(calls.len().div_ceil(SAMPLE_KEYS)) {
        check_key(&mut clients[0], row, key, count).await?;
    }
    Ok((figures, calls.iter().sum()))
}

/// Makes calls for `duration`. Returns the clients, and the number of calls that have ended in that
/// time.
///
/// The last call of each task ends later, and does not count toward the rate. Otherwise the tasks
/// that are still backing off would lower the rate of the compare-and-swap loop.
async fn closed_loop<C: JobClient>(
    clients: Vec<C>,
    ledger: &Rc<RefCell<CallLedger>>,
    duration: Duration,
) -> Result<(Vec<C>, usize)> {
    let call = ledger.borrow().row.call;
    let end = Instant::now() + duration;
    let task = |mut client: C| {
        let ledger = Rc::clone(ledger);
        async move {
            let mut in_time = 0;
            loop {
                client.run_batch(call, || ledger.borrow_mut().next_key()).await?;
                if Instant::now() >= end {
                    return Result::Ok((client, in_time));
                }
                in_time += C::BATCH;
            }
        }
    };
    let ended = load::join(clients.into_iter().map(task)).await?;
    let (clients, counts): (Vec<C>, Vec<usize>) = ended.into_iter().unzip();
    Ok((clients, counts.into_iter().sum()))
}

/// Checks the value and the TTL of a key that has had `calls` calls. A key starts with half of its
/// TTL left, so the remaining time shows whether a call has restarted it.
async fn check_key(
    client: &mut impl JobClient,
    row: CounterRow,
    key: usize,
    calls: usize,
) -> Result<()> {
    let name = key_name(key);
    let (value, remaining) = client.read_back(&name).await?;

    let is_restarted = calls > 0 && matches!(row.call, PutWithTtl | Renew);
    let expected = if is_restarted { TTL } else { TTL / 2 };
    let has_right_ttl = match remaining {
        Some(remaining) => row.call.has_ttl() && remaining.abs_diff(expected) < TTL / 4,
        None => !row.call.has_ttl(),
    };
    if value != row.call.value_after(calls) || !has_right_ttl {
        let found = format!("the value {value} and the TTL {remaining:?}");
        return Err(format!("{}: after {calls} calls, {name} has {found}", row.name).into());
    }
    Ok(())
}

/// Returns the digits of `key` in reverse, so that new keys are scattered as session ids are.
fn key_name(key: usize) -> String {
    keys::name(key).chars().rev().collect()
}

impl CounterRow {
    /// Returns the name of the row to which this row's ratios refer.
    fn reference(self) -> &'static str {
        if self.keys == Hot { HOT_SWAP } else { PLAIN_PUT }
    }

    fn runs_on(self, variant: &str) -> bool {
        match variant {
            PIPELINED => true,
            UNARY => self.keys != Hot,
            _ => self.call != Swap,
        }
    }

    fn tasks(self) -> usize {
        if self.keys == Hot { HOT_TASKS } else { TASKS }
    }

    fn initial_keys(self) -> usize {
        if self.keys == Hot { 1 } else { KEYS }
    }
}

impl CounterCall {
    fn has_ttl(self) -> bool {
        matches!(self, PutWithTtl | BoundedAdd | Renew)
    }

    /// Returns the value that a key must have after this many calls.
    fn value_after(self, calls: usize) -> String {
        match self {
            Add | BoundedAdd | Swap => (calls as i64 * AMOUNT).to_string(),
            Put | PutWithTtl | Renew => String::from_utf8_lossy(&VALUE).into_owned(),
        }
    }
}

/// Chooses the keys of a measurement, and counts the calls for each.
struct CallLedger {
    row: CounterRow,
    prng: Prng,
    /// The number of calls, by the number of their key.
    calls: Vec<usize>,
}

impl CallLedger {
    fn next_key(&mut self) -> String {
        let key = if self.row.keys == New {
            self.calls.push(0);
            self.calls.len() - 1
        } else {
            self.prng.below(self.calls.len() as u64) as usize
        };
        self.calls[key] += 1;
        key_name(key)
    }
}

/// A client of mökv or of Valkey.
trait JobClient: 'static {
    /// The number of calls in a batch.
    const BATCH: usize;

    /// Makes a batch of calls, and waits for their responses.
    async fn run_batch(
        &mut self,
        call: CounterCall,
        next_key: impl FnMut() -> String,
    ) -> Result<()>;

    /// Returns the value of a key, and its remaining time if it expires.
    async fn read_back(&mut self, key: &str) -> Result<(String, Option<Duration>)>;
}

impl JobClient for Client {
    const BATCH: usize = 1;

    async fn run_batch(
        &mut self,
        call: CounterCall,
        mut next_key: impl FnMut() -> String,
    ) -> Result<()> {
        let key = next_key();
        let result = match call {
            Put => self.set(key, &VALUE[..]).await.map(drop),
            PutWithTtl => self.set_with_ttl(key, &VALUE[..], TTL).await.map(drop),
            Add => self.add(key, AMOUNT).await.map(drop),
            BoundedAdd => {
                let options = AddOptions::default().min(0).max(MAX_SUM).ttl(TTL);
                self.add_with(key, AMOUNT, options).await.map(drop)
            }
            Renew => self.get_and_renew(key).await.map(drop),
            Swap => {
                let add = |old: Option<&[u8]>| -> Option<String> {
                    let sum: i64 = str::from_utf8(old?).ok()?.parse().ok()?;
                    Some((sum + AMOUNT).to_string())
                };
                self.update(key, add).await.map(drop)
            }
        };
        Ok(result?)
    }

    async fn read_back(&mut self, key: &str) -> Result<(String, Option<Duration>)> {
        let value = String::from_utf8(self.get(key).await?.value.into())?;
        Ok((value, self.ttl(key).await?))
    }
}

/// A connection that sends the commands of 50 tasks together, as a multiplexing client would.
struct ValkeyJobClient {
    connection: ValkeyConnection,
    /// The hash of [`BOUNDED_ADD_SCRIPT`].
    script_hash: String,
    /// If set, each batch ends with `WAIT 1`. That command blocks its connection, so one for each
    /// write would limit the connection to one write for each round trip to a replica.
    waits: bool,
}

impl JobClient for ValkeyJobClient {
    const BATCH: usize = HOT_TASKS;

    async fn run_batch(
        &mut self,
        call: CounterCall,
        mut next_key: impl FnMut() -> String,
    ) -> Result<()> {
        let ValkeyJobClient { connection, script_hash, waits } = self;
        let value = str::from_utf8(&VALUE)?;
        let [amount, max, ttl] = [AMOUNT, MAX_SUM, TTL_S].map(|argument| argument.to_string());

        for _ in 0..Self::BATCH {
            let key = next_key();
            match call {
                Put => connection.queue(&["SET", &key, value]),
                PutWithTtl => connection.queue(&["SET", &key, value, "EX", &ttl]),
                Add => connection.queue(&["INCRBY", &key, &amount]),
                BoundedAdd => {
                    let hash = script_hash.as_str();
                    connection.queue(&["EVALSHA", hash, "1", &key, &amount, "0", &max, &ttl])
                }
                Renew => connection.queue(&["GETEX", &key, "EX", &ttl]),
                Swap => unreachable!("only mökv runs the compare-and-swap loop"),
            }?;
        }
        if *waits {
            connection.queue(&["WAIT", "1", "0"])?;
        }
        connection.replies().await.map(drop)
    }

    async fn read_back(&mut self, key: &str) -> Result<(String, Option<Duration>)> {
        self.connection.queue(&["GET", key])?;
        self.connection.queue(&["TTL", key])?;
        let replies = self.connection.replies().await?;

        // Valkey reports -1 for a key that does not expire.
        let remaining = replies[1].parse().ok().map(Duration::from_secs);
        Ok((replies[0].clone(), remaining))
    }
}
