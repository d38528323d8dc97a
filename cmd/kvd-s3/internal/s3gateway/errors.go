package s3gateway

import (
	"cmp"
	"context"
	"errors"
	"net/http"

	"github.com/versity/versitygw/s3err"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/compat"
)

var (
	errStalled = apiError(http.StatusServiceUnavailable, "ServiceUnavailable",
		"The cluster or the origin did not answer in time. Try again, or see kvctl cluster health.")
	errRequestTimeout = apiError(http.StatusBadRequest, "RequestTimeout", "The client sent nothing for too long.")
	errIncompleteBody = apiError(http.StatusBadRequest, "IncompleteBody",
		"The body does not have the length that the request declares.")
)

// s3Errors maps the SDK's errors to S3's. The first match applies. An entry without a description
// takes the SDK's message, which names the remedy. Clients retry statuses 500 and 503, and they back
// off further after SlowDown.
var s3Errors = []struct {
	sdk error
	s3  s3err.APIError
}{
	{kvd.ErrUnknownNamespace, s3err.GetAPIError(s3err.ErrNoSuchBucket)},
	{kvd.ErrUnknownRevision, apiError(http.StatusNotFound, "NoSuchBucket", "")},
	{kvd.ErrNoSuchMultipart, s3err.GetAPIError(s3err.ErrNoSuchUpload)},
	// Not NoSuchKey: some loaders skip missing objects, and would silently train on fewer.
	{kvd.ErrChanged, apiError(http.StatusConflict, "OperationAborted", "")},
	{kvd.ErrNotListed, apiError(http.StatusBadRequest, "InvalidRequest", "")},
	{kvd.ErrNotFound, s3err.GetAPIError(s3err.ErrNoSuchKey)},
	{kvd.ErrConflict, s3err.GetAPIError(s3err.ErrPreconditionFailed)},
	{kvd.ErrDenied, apiError(http.StatusForbidden, "AccessDenied", "")},
	{kvd.ErrOriginDenied, apiError(http.StatusForbidden, "AccessDenied", "")},
	{kvd.ErrOriginArchived, apiError(http.StatusForbidden, "InvalidObjectState", "")},
	// Not InternalError, which clients would retry and often report without its message.
	{kvd.ErrValueLost, apiError(http.StatusConflict, "ValueLost", "")},
	{kvd.ErrPossibleLoss, apiError(http.StatusConflict, "PossibleLoss", "")},
	{kvd.ErrFenced, apiError(http.StatusConflict, "ClientFenced", "")},
	{kvd.ErrQuotaExceeded, apiError(http.StatusForbidden, "QuotaExceeded", "")},
	{kvd.ErrOutcomeUnknown, apiError(http.StatusInternalServerError, "InternalError", "")},
	{compat.ErrVersion, apiError(http.StatusBadRequest, "IncompatibleVersion", "")},
	{kvd.ErrExhausted, apiError(http.StatusServiceUnavailable, "SlowDown", "")},
	{kvd.ErrUnavailable, apiError(http.StatusServiceUnavailable, "ServiceUnavailable", "")},
	{kvd.ErrClosed, apiError(http.StatusServiceUnavailable, "ServiceUnavailable", "")},
	{context.DeadlineExceeded, apiError(http.StatusServiceUnavailable, "ServiceUnavailable", "")},
	{kvd.ErrInvalidPart, s3err.GetAPIError(s3err.ErrInvalidPart)},
	{kvd.ErrValueTooLarge, apiError(http.StatusBadRequest, "EntityTooLarge", "")},
	{kvd.ErrKeyTooLong, apiError(http.StatusBadRequest, "KeyTooLongError", "")},
	{kvd.ErrInvalid, apiError(http.StatusBadRequest, "InvalidRequest", "")},
}

// toS3Error returns the S3 error for err.
func toS3Error(err error) s3err.S3Error {
	if failure, ok := errors.AsType[s3err.S3Error](err); ok {
		return failure
	}
	if conflict, ok := errors.AsType[*kvd.ConflictError](err); ok && conflict.Immutable {
		return apiError(http.StatusForbidden, "AccessDenied", err.Error())
	}
	for _, e := range s3Errors {
		if errors.Is(err, e.sdk) {
			e.s3.Description = cmp.Or(e.s3.Description, err.Error())
			return e.s3
		}
	}
	return apiError(http.StatusInternalServerError, "InternalError", err.Error())
}

func apiError(status int, code, message string) s3err.APIError {
	return s3err.APIError{Code: code, Description: message, HTTPStatusCode: status}
}

func notImplemented(what string) error {
	return apiError(http.StatusNotImplemented, "NotImplemented", what+" is not implemented by kvd-s3.")
}
