package s3gateway

import (
	"slices"
	"strings"

	"github.com/gofiber/fiber/v3"
	"github.com/versity/versitygw/s3api/controllers"
	"github.com/versity/versitygw/s3api/middlewares"
	"github.com/versity/versitygw/s3err"

	"github.com/kvd-io/kvd/internal/api/kvd"
)

// A resource is what a request's path names.
type resource int

const (
	service resource = iota
	bucket
	object
)

// An operation is an S3 action and the requests that select it.
type operation struct {
	name     string
	method   string
	resource resource
	selector string   // a query parameter that must be present, if any
	params   []string // the other query parameters that may be present
	copies   bool     // the request has an X-Amz-Copy-Source header
	upload   bool     // the body is object data, which is streamed
	checks   []fiber.Handler
	handle   func(api, fiber.Ctx) (*controllers.Response, error)
}

type api = controllers.S3ApiController

var (
	listParams = []string{"prefix", "delimiter", "max-keys", "encoding-type"}
	readParams = []string{
		"partNumber", "versionId", "response-cache-control", "response-content-disposition", "response-content-encoding",
		"response-content-language", "response-content-type", "response-expires",
		"x-amz-checksum-mode", // in presigned URLs; there are no checksums to return
	}
	// commonParams and the parameters that start with X-Amz- do not affect the operation.
	commonParams = []string{"x-id", "AWSAccessKeyId", "Signature", "Expires"}

	checkUpload   = []fiber.Handler{middlewares.VerifyChecksums(true, false, false)}
	checkDocument = []fiber.Handler{middlewares.VerifyChecksums(false, true, false)}
)

// operations lists everything that the gateway implements. A request with any other parameter
// matches nothing, so that PUT /bucket/key?tagging, for example, can never replace the object.
var operations = []*operation{
	{name: "GetObject", method: "GET", resource: object, params: readParams, handle: api.GetObject},
	{name: "HeadObject", method: "HEAD", resource: object, params: readParams, handle: api.HeadObject},
	{name: "GetObjectTagging", method: "GET", resource: object, selector: "tagging", handle: api.GetObjectTagging},
	{name: "PutObject", method: "PUT", resource: object, upload: true, checks: checkUpload, handle: api.PutObject},
	{name: "CopyObject", method: "PUT", resource: object, copies: true, handle: api.CopyObject},
	{name: "DeleteObject", method: "DELETE", resource: object, params: []string{"versionId"}, handle: api.DeleteObject},
	{
		name:     "DeleteObjects",
		method:   "POST",
		resource: bucket,
		selector: "delete",
		checks:   checkDocument,
		handle:   api.DeleteObjects,
	},

	{name: "ListObjects", method: "GET", resource: bucket, params: append(listParams, "marker"), handle: api.ListObjects},
	{
		name:     "ListObjectsV2",
		method:   "GET",
		resource: bucket,
		selector: "list-type",
		params:   append(listParams, "start-after", "continuation-token", "fetch-owner"),
		handle:   api.ListObjectsV2,
	},
	{
		name: "ListBuckets", method: "GET", resource: service,
		params: []string{"prefix", "max-buckets", "continuation-token", "bucket-region"}, handle: api.ListBuckets,
	},
	{name: "HeadBucket", method: "HEAD", resource: bucket, handle: api.HeadBucket},
	{name: "GetBucketLocation", method: "GET", resource: bucket, selector: "location", handle: api.GetBucketLocation},
	{name: "CreateBucket", method: "PUT", resource: bucket, handle: createBucket},

	{
		name:     "CreateMultipartUpload",
		method:   "POST",
		resource: object,
		selector: "uploads",
		handle:   api.CreateMultipartUpload,
	},
	{
		name:     "UploadPart",
		method:   "PUT",
		resource: object,
		selector: "uploadId",
		params:   []string{"partNumber"},
		upload:   true,
		checks:   checkUpload,
		handle:   api.UploadPart,
	},
	{
		name:     "UploadPartCopy",
		method:   "PUT",
		resource: object,
		selector: "uploadId",
		params:   []string{"partNumber"},
		copies:   true,
		handle:   api.UploadPartCopy,
	},
	{
		name:     "CompleteMultipartUpload",
		method:   "POST",
		resource: object,
		selector: "uploadId",
		handle:   api.CompleteMultipartUpload,
	},
	{
		name:     "AbortMultipartUpload",
		method:   "DELETE",
		resource: object,
		selector: "uploadId",
		handle:   api.AbortMultipartUpload,
	},
	{
		name:     "ListParts",
		method:   "GET",
		resource: object,
		selector: "uploadId",
		params:   []string{"max-parts", "part-number-marker"},
		handle:   api.ListParts,
	},
	{
		name:     "ListMultipartUploads",
		method:   "GET",
		resource: bucket,
		selector: "uploads",
		params:   []string{"prefix", "delimiter", "max-uploads", "key-marker", "upload-id-marker", "encoding-type"},
		handle:   api.ListMultipartUploads,
	},
}

// otherOperation stands for all operations that are not implemented.
var otherOperation = &operation{name: "Other"}

func splitPath(c fiber.Ctx) (bucket, key string) {
	bucket, key, _ = strings.Cut(strings.TrimPrefix(c.Path(), "/"), "/")
	return bucket, key
}

func findOperation(c fiber.Ctx) *operation {
	name, key := splitPath(c)
	target := object
	switch {
	case name == "" && key == "":
		target = service
	case name == "" || name != c.Params("bucket"):
		return otherOperation
	case key == "":
		target = bucket
	}
	copies := c.Request().Header.Peek("X-Amz-Copy-Source") != nil
	for _, op := range operations {
		if op.method == c.Method() && op.resource == target && op.copies == copies && op.matchesQuery(c) {
			return op
		}
	}
	return otherOperation
}

func (op *operation) matchesQuery(c fiber.Ctx) bool {
	query := c.Request().URI().QueryArgs()
	for key := range query.All() {
		name := string(key)
		known := name == op.selector || slices.Contains(op.params, name) || slices.Contains(commonParams, name)
		if !known && !strings.HasPrefix(name, "X-Amz-") {
			return false
		}
	}
	return op.selector == "" || query.Has(op.selector)
}

// unsupportedHeaders are the prefixes of headers that ask for something the gateway does not do.
// Ignoring them would break a promise, such as that the object is encrypted or appended to.
var unsupportedHeaders = []string{
	"x-amz-server-side-encryption", "x-amz-copy-source-server-side-encryption", "x-amz-object-lock-", "x-amz-grant-",
	"x-amz-write-offset-bytes", "x-amz-rename-source",
	"x-amz-expected-bucket-owner", "x-amz-source-expected-bucket-owner",
}

func checkSupported(c fiber.Ctx, op *operation) error {
	if op == otherOperation {
		return s3err.GetAPIError(s3err.ErrNotImplemented)
	}
	if err := checkVersion(c.Query("versionId")); err != nil {
		return err
	}
	if _, key := splitPath(c); len(key) > kvd.MaxKeySize {
		return s3err.GetKeyTooLongErr(int64(len(key)), kvd.MaxKeySize)
	}
	if c.Method() == fiber.MethodGet || c.Method() == fiber.MethodHead {
		return nil
	}
	for key, value := range c.Request().Header.All() {
		name := strings.ToLower(string(key))
		listed := slices.ContainsFunc(unsupportedHeaders, func(prefix string) bool { return strings.HasPrefix(name, prefix) })
		if len(value) > 0 && listed {
			return notImplemented("The header " + name)
		}
	}
	return nil
}

// checkVersion accepts the ways to name the only version of an object in an unversioned bucket.
func checkVersion(id string) error {
	if id != "" && id != "null" {
		return notImplemented("Object versioning")
	}
	return nil
}
