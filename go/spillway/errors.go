package spillway

import (
	"errors"
	"fmt"

	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "spillway.example/go/spillwayv1"
)

// Test for these with [errors.Is].
var (
	// ErrMaybeStored comes with another error if a record may be stored all the same. Sending it again is safe with a
	// [Record.DedupID]. After any other error, the record is not stored.
	ErrMaybeStored = errors.New("spillway: the record may be stored")
	// ErrOverBudget means that too many messages of the tenant or the destination wait. Send the record again later.
	ErrOverBudget = errors.New("spillway: over the storage quota")
	// ErrLeaseLost means that a message will be delivered again, whatever its handler returns.
	ErrLeaseLost = errors.New("spillway: the lease has ended")
	// ErrClosed means that the producer or the client is closed.
	ErrClosed = errors.New("spillway: closed")
	// ErrNodeTooOld means that a node is older than this client supports. The call was not made.
	ErrNodeTooOld = status.Error(codes.Unimplemented, "the node is too old for this client; first upgrade every node to 0.8.0 or later")
)

// Error says why a record, a settlement or a setting was refused.
type Error struct {
	Code        pb.ErrorCode
	Field       string // at fault; may be empty
	Description string
}

func (e *Error) Error() string {
	if e.Field == "" {
		return "spillway: " + e.Description
	}
	return "spillway: " + e.Field + ": " + e.Description
}

// Is matches [ErrOverBudget] and [ErrLeaseLost].
func (e *Error) Is(target error) bool {
	return target == ErrOverBudget && e.Code == pb.ErrorCode_ERROR_CODE_OVER_BUDGET ||
		target == ErrLeaseLost && e.Code == pb.ErrorCode_ERROR_CODE_STALE_TOKEN
}

// Field returns the field that an [Error] or the status of a call blames, such as "destination.policy.ttl", or "".
func Field(err error) string {
	if own, ok := errors.AsType[*Error](err); ok {
		return own.Field
	}
	if bad := detail[*errdetails.BadRequest](err); len(bad.GetFieldViolations()) > 0 {
		return bad.FieldViolations[0].Field
	}
	return ""
}

func detail[T any](err error) (found T) {
	for _, one := range status.Convert(err).Details() {
		if found, ok := one.(T); ok {
			return found
		}
	}
	return found
}

func invalid(field, format string, values ...any) error {
	return &Error{pb.ErrorCode_ERROR_CODE_INVALID_ARGUMENT, field, fmt.Sprintf(format, values...)}
}

func maybeStored(why error) error { return fmt.Errorf("%w: %w", ErrMaybeStored, why) }
