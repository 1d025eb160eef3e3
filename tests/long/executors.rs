//! Restarts servers with several executors often enough to meet rare races of the drain.

use mokv_test_support::restarts::restart_under_load;

#[tokio::test]
async fn fifty_restarts_strand_no_call() {
    restart_under_load(50).await;
}
