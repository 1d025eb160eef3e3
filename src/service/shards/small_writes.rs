//! The parts of the handlers of writes that need no state, so that a worker can run them (`writes.rs`).

use crate::proto::etcdserverpb::ResponseHeader;
use crate::service::error::Error;
use crate::service::handlers::{kv, native};
use crate::service::methods::{Request, Response};
use crate::service::response::Parted;
use crate::store::{Effect, TxnLimits};
use crate::types::Command;

/// Returns the command of a valid put or delete of one key, unless it reads the key's value and so needs a budget.
pub(super) fn command(request: &Request, limits: TxnLimits) -> Option<Command> {
    match request {
        Request::Set(set) => native::set_command(set).ok(),
        Request::Delete(delete) => native::delete_command(delete).ok(),
        Request::Put(put) => kv::plain_put(put, limits).or_else(|| kv::leased_put(put, limits)),
        Request::DeleteRange(delete) => kv::plain_delete(delete),
        _ => None,
    }
}

/// Returns the response to such a request, or to a transaction, once it is applied.
pub(super) fn response(
    request: &Request,
    header: ResponseHeader,
    effect: Effect,
) -> Result<Response, Error> {
    Ok(match request {
        Request::Set(_) => Response::Set(native::set_response(header)),
        Request::Delete(_) => Response::Delete(native::delete_response(header, &effect)),
        Request::Put(_) => Response::Put(kv::put_response(header, effect)),
        Request::DeleteRange(_) => {
            Response::DeleteRange(Parted::Whole(kv::delete_response(header, effect)))
        }
        Request::Txn(_) => Response::Txn(Parted::Whole(kv::txn_response(header, effect)?)),
        _ => unreachable!("no other request joins a group"),
    })
}
