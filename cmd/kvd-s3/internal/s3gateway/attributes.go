package s3gateway

import (
	"cmp"
	"maps"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"time"

	"github.com/aws/aws-sdk-go-v2/aws"
	"github.com/aws/aws-sdk-go-v2/service/s3/types"
	"github.com/gofiber/fiber/v3"
	"github.com/versity/versitygw/backend"
	"github.com/versity/versitygw/s3err"
	"github.com/versity/versitygw/s3response"
	"golang.org/x/net/http/httpguts"

	"github.com/kvd-io/kvd/internal/api/kvd"
)

const defaultContentType = "binary/octet-stream"

// requestHeaders are stored with an object if its request has them.
var requestHeaders = []string{
	kvd.HeaderCacheControl, kvd.HeaderContentDisposition, kvd.HeaderContentEncoding,
	kvd.HeaderContentLanguage, kvd.HeaderExpires, kvd.HeaderRedirect, kvd.HeaderStorageClass,
	kvd.HeaderTagging,
}

// encryptionHeaders can come only from an origin, because checkSupported rejects them in requests.
var encryptionHeaders = []string{
	kvd.HeaderEncryption, kvd.HeaderEncryptionKey, kvd.HeaderEncryptionContext, kvd.HeaderBucketKey,
}

// storageClasses are those of S3 and Google Cloud Storage.
var storageClasses = append(types.StorageClass("").Values(), "NEARLINE", "COLDLINE", "ARCHIVE")

// attributesOf returns the attributes in a request, given its user-defined metadata.
func attributesOf(c fiber.Ctx, user map[string]string) (kvd.Info, error) {
	info := kvd.Info{ContentType: c.Get("Content-Type"), Metadata: map[string]string{}, Headers: map[string]string{}}
	maps.Copy(info.Metadata, user)
	for _, name := range requestHeaders {
		value := c.Get(name)
		if name == kvd.HeaderContentEncoding {
			value = withoutChunkEncoding(value)
		}
		if value != "" {
			info.Headers[name] = value
		}
	}
	class := types.StorageClass(info.Headers[kvd.HeaderStorageClass])
	if class != "" && !slices.Contains(storageClasses, class) {
		return kvd.Info{}, apiError(http.StatusBadRequest, "InvalidStorageClass",
			"The storage class is not one of S3 or Google Cloud Storage. Use one such as STANDARD, or none.")
	}
	tags, err := backend.ParseObjectTags(info.Headers[kvd.HeaderTagging])
	if err == nil && len(tags) > maxTags {
		err = s3err.GetAPIError(s3err.ErrObjectTaggingLimited)
	}
	return info, err
}

// maxTags is the number of tags that an object may have, as in S3.
const maxTags = 10

// attributesOfCopy combines the attributes of a copy's source and of its request, as the request's
// directives say. Unlike in S3, a copy keeps its source's encryption, which a request cannot ask for, and
// by default its storage class. It also keeps the hash in the source's metadata, which stands in for the ETag.
func attributesOfCopy(source, request kvd.Info, in s3response.CopyObjectInput) kvd.Info {
	result := source
	if in.MetadataDirective == types.MetadataDirectiveReplace {
		result = request
		result.ContentType = cmp.Or(request.ContentType, defaultContentType)
		if hash, ok := source.Metadata[kvd.MetadataMD5]; ok {
			result.Metadata = map[string]string{kvd.MetadataMD5: hash}
			maps.Copy(result.Metadata, request.Metadata)
		}
	}
	headers := map[string]string{}
	maps.Copy(headers, result.Headers)
	for _, name := range encryptionHeaders {
		headers[name] = source.Headers[name]
	}
	headers[kvd.HeaderStorageClass] = cmp.Or(
		request.Headers[kvd.HeaderStorageClass], source.Headers[kvd.HeaderStorageClass])
	headers[kvd.HeaderRedirect] = request.Headers[kvd.HeaderRedirect]
	headers[kvd.HeaderTagging] = source.Headers[kvd.HeaderTagging]
	if in.TaggingDirective == types.TaggingDirectiveReplace {
		headers[kvd.HeaderTagging] = request.Headers[kvd.HeaderTagging]
	}
	maps.DeleteFunc(headers, func(_, value string) bool { return value == "" })
	result.Headers = headers
	return result
}

func tagsOf(info kvd.Info) map[string]string {
	if info.Headers[kvd.HeaderTagging] == "" {
		return nil
	}
	values, _ := url.ParseQuery(info.Headers[kvd.HeaderTagging]) // a client of the SDK can store anything
	tags := map[string]string{}
	for name := range values {
		tags[name] = values.Get(name)
	}
	return tags
}

// setEncryptionHeaders adds the headers that versitygw does not take from an operation's output.
func setEncryptionHeaders(c fiber.Ctx, info kvd.Info) {
	for _, name := range encryptionHeaders {
		if value := info.Headers[name]; value != "" {
			c.Set(name, value)
		}
	}
}

// withoutChunkEncoding removes the encoding that describes the request rather than the object.
func withoutChunkEncoding(header string) string {
	encodings := slices.DeleteFunc(strings.Split(header, ","), func(e string) bool {
		return strings.TrimSpace(e) == "aws-chunked"
	})
	return strings.TrimSpace(strings.Join(encodings, ","))
}

// userMetadata returns the metadata to send as X-Amz-Meta headers. The SDK allows names that HTTP
// does not.
func userMetadata(info kvd.Info) map[string]string {
	var user map[string]string
	for name, value := range info.Metadata {
		if !httpguts.ValidHeaderFieldName(name) {
			continue
		}
		if user == nil {
			user = map[string]string{}
		}
		user[name] = value
	}
	return user
}

func quote(etag string) *string { return aws.String(`"` + etag + `"`) }

// httpTime returns t as clients see it, so that they can use it in conditions.
func httpTime(t time.Time) time.Time {
	if t.IsZero() {
		t = time.Unix(0, 0) // clients fail without a time
	}
	return t.UTC().Truncate(time.Second)
}
