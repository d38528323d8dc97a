package cloud

import (
	"cmp"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"strings"

	awshttp "github.com/aws/aws-sdk-go-v2/aws/transport/http"
	"github.com/aws/smithy-go"

	"github.com/kvd-io/kvd/origin"
)

// s3CredentialsCodes are the codes with which S3 and its imitations reject credentials as expired or unknown.
var s3CredentialsCodes = []string{
	"ExpiredToken", "ExpiredTokenException", "InvalidAccessKeyId", "InvalidClientTokenId", "InvalidSecurity",
	"InvalidToken", "InvalidTokenId", "TokenRefreshRequired",
}

// s3ThrottlingCodes ask for fewer requests, with whatever status.
var s3ThrottlingCodes = []string{"RequestLimitExceeded", "RequestThrottled", "SlowDown", "Throttling"}

// errInvalidRequest is how some services reject a header that they do not know.
var errInvalidRequest = fmt.Errorf("%w", origin.ErrMisconfigured)

// s3RefusalStatuses has the usual statuses of refusals, by their codes. S3 may send status 200 before it
// knows the outcome of a copy or a completion, and the SDK gives any error that follows status 500.
var s3RefusalStatuses = map[string]int{
	"AccessDenied":       http.StatusForbidden,
	"EntityTooLarge":     http.StatusBadRequest,
	"EntityTooSmall":     http.StatusBadRequest,
	"InvalidRequest":     http.StatusBadRequest,
	"NoSuchKey":          http.StatusNotFound,
	"PreconditionFailed": http.StatusPreconditionFailed,
}

// convertError converts an error of the SDK, which may be nil.
func (b *s3Bucket) convertError(err error) error {
	if err == nil {
		return nil
	}
	if errors.Is(err, errNoAWSCredentials) {
		return errNoAWSCredentials
	}
	response, ok := errors.AsType[*awshttp.ResponseError](err)
	if !ok || response.HTTPStatusCode() < http.StatusMultipleChoices {
		return transportError(err)
	}
	resp := errorResponse{Response: response.Response.Response, requestID: response.RequestID}
	if e, ok := errors.AsType[smithy.APIError](err); ok {
		resp.code = e.ErrorCode()
		resp.message = e.ErrorMessage()
	}
	// The SDK makes up a code and a message for a response that has none.
	if resp.code == "UnknownError" || resp.code == "NotFound" || resp.code == "Conflict" {
		resp.code = ""
	}
	if resp.message == "UnknownError" || resp.message == http.StatusText(resp.StatusCode) {
		resp.message = ""
	}
	return b.http.report(resp, b.causeOf(resp))
}

// minioCodeHeader has the error's code in MinIO's response to a HEAD request.
const minioCodeHeader = "X-Minio-Error-Code"

// causeOf is like s3Options.causeOf, but tells whether "not found" may refer to the bucket. AWS itself
// gives that answer only once a bucket has been deleted, which is not worth a request for each miss.
func (b *s3Bucket) causeOf(resp errorResponse) error {
	if resp.StatusCode == http.StatusNotFound {
		resp.code = cmp.Or(resp.code, resp.Header.Get(minioCodeHeader))
	}
	cause := b.options.causeOf(resp)
	if errors.Is(cause, origin.ErrNotFound) && resp.code == "" && b.hasEndpoint {
		return errNoKeyOrBucket
	}
	return cause
}

// causeOf returns the error that a response stands for.
func (o s3Options) causeOf(resp errorResponse) error {
	status := resp.StatusCode
	code := resp.code
	if usual, ok := s3RefusalStatuses[code]; ok && status == http.StatusInternalServerError {
		status = usual
	}
	// The connection can end before the body of an early response. Of the conflicts that kvd's requests can
	// meet, only this one is common, and it is safe to assume.
	if status == http.StatusConflict && code == "" {
		code = "ConditionalRequestConflict"
	}
	fromService := resp.Header.Get("X-Amz-Request-Id") != ""
	if status == http.StatusNotFound && code == "" && !fromService {
		return errFromProxy
	}
	if status == http.StatusServiceUnavailable && fromService && !slices.Contains(s3ThrottlingCodes, code) {
		return serviceUnavailable{o.statusError(status, code, resp.message)}
	}
	return o.statusError(status, code, resp.message)
}

// statusError adds the causes that S3 reports with a misleading status.
func (o s3Options) statusError(status int, code, message string) error {
	mentions := func(text string) bool { return strings.Contains(strings.ToLower(message), text) }
	fromKMS := strings.HasPrefix(code, "KMS.") || strings.HasPrefix(code, "kms:")
	switch {
	case code == "InvalidObjectState":
		return explain(origin.ErrArchived, "restore it first, for example with aws s3api restore-object")
	case code == "RequestTimeTooSkewed":
		return origin.MaybeTransient(
			explain(origin.ErrMisconfigured, "the node's clock differs from the service's; synchronize it"))
	case slices.Contains(s3CredentialsCodes, code), status == http.StatusUnauthorized && !o.anonymous:
		return errRejectedCredentials
	case code == "SignatureDoesNotMatch":
		return explain(errBadSignature, "check kvd's credentials, and that no proxy alters requests")
	case slices.Contains(s3ThrottlingCodes, code):
		return origin.Answered(explain(origin.ErrOverloaded, "check the service's status and its limit on requests"))
	case strings.HasSuffix(code, "ThrottlingException"):
		return origin.Answered(explain(origin.ErrOverloaded, "raise the KMS request quota, or enable S3 Bucket Keys"))
	case status >= http.StatusInternalServerError && status != http.StatusNotImplemented:
	case status == http.StatusForbidden && (fromKMS || mentions("kms:")):
		return explain(origin.ErrDenied, "the node may not use the KMS key; grant it kms:Decrypt and kms:GenerateDataKey")
	case fromKMS:
		return explain(origin.ErrMisconfigured, "the KMS key is missing or disabled; check it, and sse_kms_key_id in the URL")
	case status == http.StatusNotImplemented && mentions("encryption"):
		return explain(origin.ErrMisconfigured, "it cannot encrypt this way; configure its KMS, or do not ask for it")
	case code == "InvalidRequest" && mentions("stored using a form of"):
		return explain(origin.ErrMisconfigured, "the object is encrypted with a customer-provided key (SSE-C), "+
			"which kvd does not support; copy it with SSE-KMS")
	case status == http.StatusBadRequest && (code == "InvalidRequest" || code == "InvalidArgument"):
		return explain(errInvalidRequest, "check the endpoint and the region, and whether the service needs "+
			"addressing_style or request_checksum_calculation in the AWS profile")
	case code == "AccessDenied" && o.anonymous:
		return explain(errNotPermitted, "anonymous users may not do this; remove anonymous=true from the URL")
	case code == "AccessDenied" && o.requesterPays:
		return explain(errNotPermitted, "check the role's permissions and the bucket's policy")
	case code == "AccessDenied":
		return explain(errNotPermitted, "check the role's permissions and the bucket's policy; "+
			"if the bucket charges its requesters, add requester_pays=true to the URL, or in a cluster to --store")
	}
	return statusError(status, code)
}

// isRefusal reports whether the store has answered a request with a fault that retries do not cure.
func isRefusal(err error) bool { return origin.IsFault(err) && !errors.Is(err, origin.ErrUnavailable) }

// needs names the permission that a request lacks, if err says that it lacks one.
func needs(permission string, err error) error {
	if errors.Is(err, errNotPermitted) {
		return replaceCause(err, explain(origin.ErrDenied, "grant the node "+permission))
	}
	return err
}
