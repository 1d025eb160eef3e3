//! Builds the commands and responses of small writes without any state of the service.
//!
//! The executor (thread) that has a client's connection uses these functions for the writes that it
//! sends to the first executor as a group (`writes.rs`). They call the same code as the handlers of
//! single writes, so both paths give the same results.

use crate::proto::etcdserverpb::ResponseHeader;
use crate::service::error::Error;
use crate::service::handlers::{kv, native};
use crate::service::methods::{Request, Response};
use crate::service::response::MessageChunk;
use crate::store::{CommandEffect, TxnLimits};
use crate::types::Command;

/// Returns the command for a valid put or delete of one key. Returns `None` for any other request,
/// and if the request reads the key's value, because it must then reserve memory first.
pub(super) fn command(request: &Request, limits: TxnLimits) -> Option<Command> {
    match request {
        Request::Set(set) => native::set_command(set).ok(),
        Request::Delete(delete) => native::delete_command(delete).ok(),
        Request::Put(put) => kv::plain_put(put, limits).or_else(|| kv::leased_put(put, limits)),
        Request::DeleteRange(delete) => kv::plain_delete(delete),
        _ => None,
    }
}

/// Builds the response to a put, delete or transaction from the effect of applying it. The
/// connection's thread does this for small writes that were proposed together, without running
/// their handlers.
pub(super) fn response(
    request: &Request,
    header: ResponseHeader,
    effect: CommandEffect,
) -> Result<Response, Error> {
    Ok(match request {
        Request::Set(_) => Response::Set(native::set_response(header)),
        Request::Delete(_) => Response::Delete(native::delete_response(header, &effect)),
        Request::Put(_) => Response::Put(kv::put_response(header, effect)),
        Request::DeleteRange(_) => {
            Response::DeleteRange(MessageChunk::Whole(kv::delete_response(header, effect)))
        }
        Request::Txn(_) => Response::Txn(MessageChunk::Whole(kv::txn_response(header, effect)?)),
        Request::ExtendedTxn(_) => {
            Response::ExtendedTxn(MessageChunk::Whole(kv::txn_response(header, effect)?))
        }
        Request::PutTtl(_) => Response::PutTtl(kv::txn_response(header, effect)?),
        _ => unreachable!("no other request joins a group"),
    })
}
