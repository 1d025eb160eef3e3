//! Handles `grpc.health.v1.Health`, the standard health checks of gRPC.

use super::reflection;
use crate::proto::grpc::health::v1::health_check_response::ServingStatus;
use crate::proto::grpc::health::v1::{HealthCheckRequest, HealthCheckResponse};
use crate::service::context::{
    BudgetKind, CallStream, HandlerContext, HandlerReply, HandlerResult, StreamStep, Suspend,
};
use crate::service::error::{Error, OverloadCause};

/// The interval at which a health watch polls the server's status for a change.
const WATCH_INTERVAL_MS: u64 = 500;

/// The condition that a health check tests. The service name in the request selects it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HealthProbe {
    /// `"liveness"` and `"startup"`: the process has recovered and runs. Needs no quorum.
    Running,
    /// `""`, `"readiness"` and each gRPC service: clients should be sent to this server.
    Ready,
    /// `"integrity"`: the alarm `CORRUPT` is not raised.
    Intact,
}

impl HealthProbe {
    /// Returns the probe for the name in a `HealthCheckRequest`.
    #[must_use]
    pub fn by_name(name: &str) -> Option<HealthProbe> {
        match name {
            "liveness" | "startup" => Some(HealthProbe::Running),
            "" | "readiness" => Some(HealthProbe::Ready),
            "integrity" => Some(HealthProbe::Intact),
            _ => reflection::has_service(name).then_some(HealthProbe::Ready),
        }
    }
}

pub(crate) fn check(
    request: &HealthCheckRequest,
    cx: &mut HandlerContext<'_>,
) -> HandlerResult<HealthCheckResponse> {
    let Some(probe) = HealthProbe::by_name(&request.service) else {
        return Err(Error::UnknownHealthService(request.service.clone()).into());
    };
    Ok(response(Some(probe), cx))
}

pub(crate) fn watch(
    request: &HealthCheckRequest,
    cx: &mut HandlerContext<'_>,
) -> HandlerResult<HandlerReply<HealthCheckRequest, HealthCheckResponse>> {
    if !cx.state.permit(BudgetKind::HealthWatches, cx.shared).resize(1) {
        return Err(Error::Overloaded(OverloadCause::HealthWatches).into());
    }
    Ok(HandlerReply::Stream(Box::new(HealthWatchStream {
        probe: HealthProbe::by_name(&request.service),
        sent: None,
    })))
}

/// Returns the current status for `probe`, which is `None` for an unknown service name.
fn response(probe: Option<HealthProbe>, cx: &HandlerContext<'_>) -> HealthCheckResponse {
    let status = match probe {
        Some(HealthProbe::Ready) if !cx.shared.is_ready(cx.replica) => ServingStatus::NotServing,
        Some(HealthProbe::Intact) if cx.replica.is_corrupt() => ServingStatus::NotServing,
        Some(_) => ServingStatus::Serving,
        None => ServingStatus::ServiceUnknown,
    };
    HealthCheckResponse { status: status.into() }
}

/// Sends the health status at once, and again at each change.
struct HealthWatchStream {
    /// `None` if the service name is unknown. The health protocol requires such a call to stay
    /// open.
    probe: Option<HealthProbe>,
    sent: Option<HealthCheckResponse>,
}

impl CallStream<HealthCheckRequest, HealthCheckResponse> for HealthWatchStream {
    fn next(
        &mut self,
        cx: &mut HandlerContext<'_>,
    ) -> HandlerResult<StreamStep<HealthCheckResponse>> {
        let response = response(self.probe, cx);
        if self.sent.replace(response) == Some(response) {
            return Err(Suspend::Sleep(WATCH_INTERVAL_MS));
        }
        Ok(StreamStep::More(response))
    }
}
