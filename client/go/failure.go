package mokv

import (
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// notServing is the message with which a member rejects calls that other members may serve. etcd's
// client retries even a write after it.
const notServing = "there is no connection available"

// needsUnaryCall reports whether a call that failed in a pipeline is retried as a unary call. That
// call follows etcd's retry policy, and returns the final error.
//
// Unlike etcd's interceptor, it never retries a write after DEADLINE_EXCEEDED, since that write may
// have been applied.
func needsUnaryCall(failure *status.Status, isRead bool) bool {
	switch failure.Code() {
	case codes.Unavailable:
		return isRead || failure.Message() == notServing || reason(failure) == "SHUTTING_DOWN"
	case codes.DeadlineExceeded, codes.Canceled:
		return isRead
	default:
		return isAboutToken(failure) || reason(failure) == "RANGE_TOO_LARGE"
	}
}

// needsAnotherPipeline reports whether a failure is due to the member or the token of its pipeline,
// so that further calls would fail there too.
func needsAnotherPipeline(failure *status.Status) bool {
	return failure.Code() == codes.Unavailable || isAboutToken(failure)
}

// isAboutToken reports whether etcd's client logs in again after a failure.
func isAboutToken(failure *status.Status) bool {
	switch rpctypes.Error(failure.Err()) {
	case rpctypes.ErrInvalidAuthToken, rpctypes.ErrAuthOldRevision, rpctypes.ErrUserEmpty:
		return true
	default:
		return false
	}
}

// reason returns mökv's name for a failure, from docs/reference/errors.md, or "" if it has none.
func reason(failure *status.Status) string {
	for _, detail := range failure.Details() {
		if info, ok := detail.(*errdetails.ErrorInfo); ok && info.Domain == "mokv" {
			return info.Reason
		}
	}
	return ""
}
