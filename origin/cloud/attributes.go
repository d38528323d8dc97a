package cloud

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"net/http"
	"net/url"
	"slices"
	"strings"

	"github.com/aws/aws-sdk-go-v2/aws"
	"github.com/aws/aws-sdk-go-v2/aws/middleware"
	"github.com/aws/aws-sdk-go-v2/service/s3"
	smithymiddleware "github.com/aws/smithy-go/middleware"
	smithyhttp "github.com/aws/smithy-go/transport/http"

	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/storage/layout"
)

// encodeAttributes returns the value of origin.Object.Attributes. It modifies the maps of a.
func encodeAttributes(a layout.Attributes) string {
	delete(a.Metadata, writeIDKey)
	maps.DeleteFunc(a.Headers, func(_, value string) bool { return value == "" })
	return string(a.Storable().Encode())
}

// headerAttributes returns the attributes in the header of a response. The names of the user's
// metadata start with metadataPrefix.
func headerAttributes(h http.Header, metadataPrefix string) layout.Attributes {
	a := layout.Attributes{
		ContentType: h.Get("Content-Type"),
		Metadata:    map[string]string{},
		Headers:     map[string]string{},
	}
	for name, values := range h {
		if suffix, ok := strings.CutPrefix(name, metadataPrefix); ok {
			a.Metadata[strings.ToLower(suffix)] = strings.Join(values, ",")
		} else if slices.Contains(layout.HeaderNames, name) {
			a.Headers[name] = strings.Join(values, ",")
		}
	}
	return a
}

// withS3Attributes adds the attributes in the headers of a response to obj. Those only count the tags.
func withS3Attributes(obj origin.Object, h http.Header) origin.Object {
	a := headerAttributes(h, "X-Amz-Meta-")
	tags := h.Get("X-Amz-Tagging-Count")
	obj.Attributes = encodeAttributes(a)
	obj.Partial = tags != "" && tags != "0"
	return obj
}

func responseHeader(result smithymiddleware.Metadata) http.Header {
	if response, ok := middleware.GetRawResponse(result).(*smithyhttp.Response); ok {
		return response.Header
	}
	return nil
}

func (b *s3Bucket) tags(ctx context.Context, key, versionID string) (url.Values, error) {
	out, err := callS3(ctx, b, (*s3.Client).GetObjectTagging, &s3.GetObjectTaggingInput{
		Bucket: &b.name, Key: &key, VersionId: optional(versionID),
	})
	if err != nil {
		return nil, err
	}
	tags := url.Values{}
	for _, tag := range out.TagSet {
		tags.Set(aws.ToString(tag.Key), aws.ToString(tag.Value))
	}
	return tags, nil
}

// A tagAPI is an api whose head sets Partial for an object that has tags.
type tagAPI interface {
	tags(ctx context.Context, key, versionID string) (url.Values, error)
}

// withTags completes the attributes of an object that head has returned. Credentials that may not read
// tags find none, as in S3, which does not even tell them the count.
func (b *bucket) withTags(ctx context.Context, obj origin.Object) (origin.Object, error) {
	tagged, ok := b.api.(tagAPI)
	if !ok || !obj.Partial {
		return obj, nil
	}
	tags, err := tagged.tags(ctx, b.prefix+obj.Key, obj.VersionID)
	err = b.classifier.Classify(err)
	if err != nil && !errors.Is(err, origin.ErrDenied) {
		return origin.Object{}, err
	}
	a, _ := layout.DecodeAttributes([]byte(obj.Attributes)) // encodeAttributes returns only valid ones
	headers := map[string]string{layout.Tagging: strings.ReplaceAll(tags.Encode(), "+", "%20")}
	maps.Copy(headers, a.Headers)
	a.Headers = headers
	obj.Attributes = encodeAttributes(a)
	obj.Partial = false
	return obj, nil
}

var errStorageClass = fmt.Errorf("%w: the service does not have the storage class", origin.ErrMisconfigured)

// create is like do for a request that creates an object with the headers of w. It leaves out a storage
// class that the store does not have, which would keep the object out of the origin forever.
func (b *s3Bucket) create(
	ctx context.Context, w origin.Write, request func(c *s3.Client, headers func(*s3.Options)) error,
) error {
	headers := b.options.encrypted(w.Headers)
	if b.isDirectoryBucket() { // which would refuse the object
		delete(headers, layout.Tagging)
		delete(headers, layout.Redirect)
	}
	send := func(c *s3.Client) error {
		return request(c, func(o *s3.Options) {
			for name, value := range headers {
				o.APIOptions = append(o.APIOptions, smithyhttp.SetHeaderValue(name, value))
			}
		})
	}
	err := b.do(ctx, send)
	if errors.Is(err, errStorageClass) {
		delete(headers, layout.StorageClass)
		if err = b.do(ctx, send); err == nil {
			reportDroppedClass(w)
		}
	}
	if errors.Is(err, errNotPermitted) && b.options.encryption == "" {
		return fmt.Errorf("%w; if the bucket's policy requires encryption, add sse=AES256 or sse=aws:kms to the URL", err)
	}
	return err
}

func reportDroppedClass(w origin.Write) {
	if class := w.Headers[layout.StorageClass]; class != "" && w.ClassDropped != nil {
		w.ClassDropped(class)
	}
}

// gcsAttributes are the fields of an object's resource that hold its attributes.
type gcsAttributes struct {
	ContentType        string            `json:"contentType,omitempty"`
	Metadata           map[string]string `json:"metadata,omitempty"`
	CacheControl       string            `json:"cacheControl,omitempty"`
	ContentDisposition string            `json:"contentDisposition,omitempty"`
	ContentEncoding    string            `json:"contentEncoding,omitempty"`
	ContentLanguage    string            `json:"contentLanguage,omitempty"`
	StorageClass       string            `json:"storageClass,omitempty"`
}

const gcsAttributeFields = "contentType,metadata,cacheControl,contentDisposition,contentEncoding,contentLanguage," +
	"storageClass,kmsKeyName"

var gcsStorageClasses = []string{"STANDARD", "NEARLINE", "COLDLINE", "ARCHIVE"}

func (o gcsObject) attributes() string {
	// An object names a version of its key, but a request must name the key.
	key, _, _ := strings.Cut(o.KMSKeyName, "/cryptoKeyVersions/")
	headers := map[string]string{
		layout.CacheControl:       o.CacheControl,
		layout.ContentDisposition: o.ContentDisposition,
		layout.ContentEncoding:    o.ContentEncoding,
		layout.ContentLanguage:    o.ContentLanguage,
		layout.StorageClass:       o.StorageClass,
		layout.EncryptionKey:      key,
	}
	if key != "" {
		headers[layout.Encryption] = "aws:kms"
	}
	return encodeAttributes(layout.Attributes{
		ContentType: o.ContentType, Metadata: maps.Clone(o.Metadata), Headers: headers,
	})
}

// gcsStorageClass returns the class that w asks for, or "" if the object gets the bucket's default.
func gcsStorageClass(w origin.Write) string {
	if class := w.Headers[layout.StorageClass]; slices.Contains(gcsStorageClasses, class) {
		return class
	}
	return ""
}

func resourceOf(w origin.Write) gcsResource {
	a := gcsAttributes{
		ContentType:        w.ContentType,
		Metadata:           w.Metadata,
		CacheControl:       w.Headers[layout.CacheControl],
		ContentDisposition: w.Headers[layout.ContentDisposition],
		ContentEncoding:    w.Headers[layout.ContentEncoding],
		ContentLanguage:    w.Headers[layout.ContentLanguage],
		StorageClass:       gcsStorageClass(w),
	}
	if a.StorageClass == "" {
		reportDroppedClass(w)
	}
	return gcsResource{Name: w.Key, gcsAttributes: a, kmsKey: w.Headers[layout.EncryptionKey]}
}

// encode returns the query of a request that creates the object.
func (r gcsResource) encode(query url.Values) string {
	if r.kmsKey != "" {
		query.Set("kmsKeyName", r.kmsKey)
	}
	return query.Encode()
}
