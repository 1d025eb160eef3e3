//! Tests that a member whose wall clock is wrong is reported.

use std::process::Command;

use mokv_test_support::binary::mokv;
use mokv_test_support::cluster::{Cluster, READY_LIMIT};
use mokv_test_support::poll::{self, ensure};
use mokv_test_support::process::Process;
use mokv_test_support::scrape::http_get;
use mokv_test_support::{cli, skip};

/// The C source of a preloaded library that sets the wall clock of its process back by ten minutes.
const LATE_CLOCK: &str = "
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>
int clock_gettime(clockid_t clock, struct timespec *time) {
    int result = syscall(SYS_clock_gettime, clock, time);
    if (clock == CLOCK_REALTIME) time->tv_sec -= 600;
    return result;
}";

#[tokio::test]
async fn the_log_the_status_and_a_metric_show_clock_skew() {
    let has_loader = format!("readelf --program-headers {:?} | grep INTERP", mokv());
    skip::unless!(skip::succeeds("a dynamically linked server", &has_loader));
    let mut cluster = Cluster::start(1).await;
    let [source, library] = ["clock.c", "clock.so"].map(|name| cluster.directory().join(name));
    std::fs::write(&source, LATE_CLOCK).expect("the test's directory is writable");
    let built = Command::new("cc")
        .args(["-std=gnu23", "-shared", "-fPIC", "-o"])
        .args([&library, &source])
        .status();
    assert!(built.expect("there is a C compiler").success());
    cluster.add_node();
    let late = &cluster.nodes[1];
    let mut command = Command::new(mokv());
    command.arg(format!("--config-file={}", late.config.display())).env("LD_PRELOAD", library);
    let _process = Process::spawn(&mut command, &late.log).expect("mokv can be started");

    poll::until("all three show it", READY_LIMIT, async || {
        let log = late.output();
        ensure(log.lines().any(|it| it.contains("clock skew") && it.contains("node-0")), log)?;
        let ran = cli::at(&late.rpc_addr, "status").await;
        ensure(ran.code == Some(0) && ran.stderr.contains("ms behind node-0"), ran.stderr)?;
        let metrics = http_get(&late.metrics_addr, "/metrics").await;
        let line = metrics.lines().find(|it| it.starts_with("mokv_peer_clock_skew_seconds{"));
        let seconds = line.and_then(|it| it.rsplit(' ').next()?.parse::<f64>().ok());
        ensure(seconds.is_some_and(|it| (590.0..601.0).contains(&it)), format!("{line:?}"))
    })
    .await;
}
