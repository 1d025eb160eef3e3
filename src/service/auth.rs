//! `etcdserverpb.Auth`.

use super::context::{Context, Handled};
use super::error::Error;
use crate::proto::etcdserverpb::{AuthenticateRequest, AuthenticateResponse};

/// Fails as on an etcd without authentication. A client that has a password then goes on without it.
pub(super) fn authenticate(
    _: &AuthenticateRequest,
    _: &mut Context<'_>,
) -> Handled<AuthenticateResponse> {
    Err(Error::AuthNotEnabled.into())
}
