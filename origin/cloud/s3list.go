package cloud

import (
	"context"
	"io"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/aws/aws-sdk-go-v2/service/s3"
	"github.com/aws/aws-sdk-go-v2/service/s3/types"
	"github.com/aws/smithy-go/middleware"
	smithyhttp "github.com/aws/smithy-go/transport/http"
)

// maxScannedPage limits the response that is held in memory. A page is usually 300 KiB.
const maxScannedPage = 4 << 20

// listObjects is like c.ListObjectsV2, but sets only the key, size, time and ETag of each object.
//
// The SDK's XML decoder takes three quarters of the CPU time of a whole listing job, and limits a
// parallel listing to about 40,000 keys per second and core. Entries that are written in the usual
// way are therefore taken out of the response, and the SDK decodes what remains.
func listObjects(ctx context.Context, c *s3.Client, in *s3.ListObjectsV2Input) (*s3.ListObjectsV2Output, error) {
	var scanned []types.Object
	scan := func(
		ctx context.Context, in middleware.DeserializeInput, next middleware.DeserializeHandler,
	) (middleware.DeserializeOutput, middleware.Metadata, error) {
		out, metadata, err := next.HandleDeserialize(ctx, in)
		resp, ok := out.RawResponse.(*smithyhttp.Response)
		if err != nil || !ok {
			return out, metadata, err
		}
		var page strings.Builder
		page.Grow(int(min(max(resp.ContentLength, 0), maxScannedPage)))
		if _, err := io.Copy(&page, io.LimitReader(resp.Body, maxScannedPage)); err != nil {
			return out, metadata, err
		}
		var rest string
		scanned, rest = cutContents(page.String())
		resp.Body = struct {
			io.Reader
			io.Closer
		}{io.MultiReader(strings.NewReader(rest), resp.Body), resp.Body}
		return out, metadata, nil
	}
	out, err := c.ListObjectsV2(ctx, in, s3.WithAPIOptions(func(stack *middleware.Stack) error {
		return stack.Deserialize.Add(middleware.DeserializeMiddlewareFunc("scanContents", scan), middleware.After)
	}))
	if err != nil {
		return nil, err
	}
	out.Contents = append(scanned, out.Contents...)
	return out, nil
}

// cutContents decodes the first <Contents> elements of a listing, for as long as they are adjacent
// and plain. It returns them and the document without them.
func cutContents(page string) (objects []types.Object, rest string) {
	start := strings.Index(page, "<Contents>")
	if start < 0 {
		return nil, page
	}
	// Comments, CDATA sections and processing instructions could hide tags.
	if strings.Contains(page, "<!") || strings.Contains(page[1:], "<?") {
		return nil, page
	}
	tail := page[start:]
	for {
		element, after, ok := cutElement(tail)
		if !ok || element.name != "Contents" {
			break
		}
		o, ok := decodeEntry(element.content)
		if !ok {
			break
		}
		objects = append(objects, o)
		tail = after
	}
	return objects, page[:start] + tail
}

type xmlElement struct{ name, content string }

// cutElement splits off the element that s begins with, which must have no attributes.
func cutElement(s string) (_ xmlElement, after string, ok bool) {
	tag, body, ok := strings.Cut(strings.TrimLeft(s, " \t\r\n"), ">")
	name, isTag := strings.CutPrefix(tag, "<")
	if !ok || !isTag {
		return xmlElement{}, "", false
	}
	content, after, ok := strings.Cut(body, "</"+name+">")
	return xmlElement{name, content}, after, ok
}

// decodeEntry decodes the content of a <Contents> element, unless that needs a real XML decoder.
func decodeEntry(content string) (o types.Object, ok bool) {
	for strings.TrimSpace(content) != "" {
		var field xmlElement
		if field, content, ok = cutElement(content); !ok {
			return o, false
		}
		var err error
		switch field.name {
		case "Key":
			o.Key, ok = plainText(field.content)
		case "ETag":
			o.ETag, ok = plainText(quoteEntities.Replace(field.content))
		case "Size":
			o.Size = new(int64)
			*o.Size, err = strconv.ParseInt(field.content, 10, 64)
		case "LastModified":
			o.LastModified = new(time.Time)
			*o.LastModified, err = time.Parse(time.RFC3339, field.content)
		default:
			ok = slices.Contains(ignoredFields, field.name)
		}
		if !ok || err != nil {
			return o, false
		}
	}
	return o, o.Key != nil
}

var (
	ignoredFields = []string{"StorageClass", "Owner", "ChecksumAlgorithm", "ChecksumType"}
	quoteEntities = strings.NewReplacer("&quot;", `"`, "&#34;", `"`)
)

// plainText returns a copy of s, and whether XML gives none of its bytes a special meaning.
func plainText(s string) (*string, bool) {
	special := func(r rune) bool { return r < ' ' || r > '~' || r == '&' || r == '<' || r == '>' }
	return new(strings.Clone(s)), !strings.ContainsFunc(s, special)
}
