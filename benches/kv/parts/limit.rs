//! Compares gets at the leader with the limit of HTTP/2: nghttpd, which answers the same requests
//! with a static file, on one thread.

use std::fs;
use std::process::Command;

use mokv_test_support::ports::free_ports;
use mokv_test_support::process::Process;

use super::{Bench, MOKV, Part};
use crate::Result;
use crate::http2::Endpoint;
use crate::keys::{RANGE, VALUE, Workload};
use crate::load::{self, Load};
use crate::report::{Target, cell, number};
use crate::store;

pub(super) const PART: Part = Part { name: "limit", rows: || LOADS.map(name).into(), run };

const LOADS: [Load; 2] = [Load::new(Workload::Get, 50, 1), Load::new(Workload::Get, 25, 40)];
const NGHTTPD: &str = "nghttpd";

fn name(load: Load) -> String {
    format!("limit-{load}")
}

fn run(bench: &mut Bench<'_>, names: &[String]) -> Result<()> {
    let loads: Vec<_> = LOADS.into_iter().filter(|load| names.contains(&name(*load))).collect();
    let store = bench.start_filled(MOKV, &[], false)?;
    let nghttpd = (!bench.options.alone).then(|| start(bench)).transpose()?;
    for side in bench.turns(&[None, nghttpd.as_ref()][..1 + usize::from(nghttpd.is_some())]) {
        for &load in &loads {
            let (server, it) = match side {
                None => (MOKV, load.measure(&store, &store.endpoints()?[..1], bench.duration)?),
                Some((process, endpoint)) => {
                    let load = Load { workload: Workload::File, ..load };
                    let measure = async {
                        let connections = load.connect(std::slice::from_ref(endpoint)).await?;
                        let clock = || Ok([store::cpu_of(process.id())?]);
                        load.measure_on(connections, bench.duration, clock).await
                    };
                    (NGHTTPD, load::block_on(bench.duration, measure)?)
                }
            };
            bench.report.record(&name(load), server, &it.figures());
        }
    }
    let line = |load: &Load| {
        let [rate, cpu] = ["per_second", "cpu_us"]
            .map(|figure| [MOKV, NGHTTPD].map(|it| bench.report.median(&name(*load), it, figure)));
        let ratio = rate[0] / rate[1];
        let verdict = Target::AtLeast(0.75).judge(ratio);
        vec![format!("get {load}"), cell(cpu), cell(rate), number(ratio), verdict]
    };
    let lines: Vec<_> = loads.iter().map(line).collect();
    let header = "connections x calls | CPU a call, µs | calls/s | ratio | target";
    bench.report.table("Gets at the leader, mökv / nghttpd with a static file:", header, &lines);
    Ok(())
}

fn start(bench: &Bench<'_>) -> Result<(Process, Endpoint)> {
    let root = bench.data.join(NGHTTPD);
    let file = root.join(&RANGE[1..]);
    store::empty_directory(file.parent().ok_or("a method has no service")?)?;
    fs::write(file, VALUE)?;
    let port = free_ports(1)[0].to_string();
    let mut command = Command::new(NGHTTPD);
    command.args(["--no-tls", "--address=127.0.0.1", "--htdocs"]).arg(&root).arg(&port);
    let process = Process::spawn(&mut command, &root.join("log"))
        .map_err(|error| format!("nghttpd (Debian package nghttp2-server): {error}"))?;
    let addr = format!("127.0.0.1:{port}");
    store::wait_for_port(&addr)?;
    Ok((process, Endpoint::plain(&addr)))
}
