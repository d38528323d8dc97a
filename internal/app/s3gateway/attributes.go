package s3gateway

import (
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/aws/aws-sdk-go-v2/aws"
	"github.com/gofiber/fiber/v3"
	"golang.org/x/net/http/httpguts"

	"github.com/kvd-io/kvd/client"
)

const (
	defaultContentType = "binary/octet-stream"
	redirectHeader     = "X-Amz-Website-Redirect-Location"
)

// storedHeaders are kept in a value's metadata under these names. They cannot collide with S3's
// user-defined names, which are in lower case.
var storedHeaders = []string{"Cache-Control", "Content-Disposition", "Content-Encoding", "Content-Language", "Expires", redirectHeader}

// attributesOf returns the options that store a request's headers and user-defined metadata.
func attributesOf(c fiber.Ctx, user map[string]string) []client.WriteOption {
	metadata := map[string]string{}
	maps.Copy(metadata, user)
	for _, name := range storedHeaders {
		value := c.Get(name)
		if name == "Content-Encoding" {
			value = withoutChunkEncoding(value)
		}
		if value != "" {
			metadata[name] = value
		}
	}
	return []client.WriteOption{client.ContentType(c.Get("Content-Type")), client.Metadata(metadata)}
}

// withoutChunkEncoding removes the encoding that describes the request rather than the object.
func withoutChunkEncoding(header string) string {
	encodings := slices.DeleteFunc(strings.Split(header, ","), func(e string) bool { return strings.TrimSpace(e) == "aws-chunked" })
	return strings.TrimSpace(strings.Join(encodings, ","))
}

// userMetadata returns the metadata to send as X-Amz-Meta headers. The SDK allows names that HTTP
// does not.
func userMetadata(info client.Info) map[string]string {
	var user map[string]string
	for name, value := range info.Metadata {
		if slices.Contains(storedHeaders, name) || !httpguts.ValidHeaderFieldName(name) {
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
