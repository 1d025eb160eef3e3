//! Restarts servers with several executors often enough to hit rare races while they drain their
//! calls.

use mokv_test_support::restarts::restart_under_load;

#[tokio::test]
async fn fifty_restarts_leave_no_call_hanging() {
    restart_under_load(50).await;
}
