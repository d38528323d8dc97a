package cloud

import (
	"context"
	"errors"
	"fmt"
	"hash/crc32"
	"net/http"

	"github.com/aws/aws-sdk-go-v2/aws"
	"github.com/aws/aws-sdk-go-v2/aws/middleware"
	v4 "github.com/aws/aws-sdk-go-v2/aws/signer/v4"
	"github.com/aws/aws-sdk-go-v2/service/s3"
	"github.com/aws/aws-sdk-go-v2/service/s3/types"
	"github.com/aws/smithy-go/encoding/httpbinding"
	smithyhttp "github.com/aws/smithy-go/transport/http"
	"golang.org/x/sync/errgroup"

	"github.com/kvd-io/kvd/storage/origin"
)

// copyConcurrency is the number of parts of one object that are copied at a time.
const copyConcurrency = 32

// unsignedPayload saves a pass of SHA-256 over the data. The signature covers its CRC-32 instead.
var unsignedPayload = s3.WithAPIOptions(v4.SwapComputePayloadSHA256ForUnsignedPayloadMiddleware)

func quote(etag string) *string { return new(`"` + etag + `"`) }

// A writeKind is a kind of request with a condition. A store may implement only some of them.
type writeKind int

const (
	putIfAbsent writeKind = iota
	putIfMatch
	completeIfAbsent
	completeIfMatch
	deleteIfMatch
	writeKinds
)

// conditionally sends a request with the condition of w, or without one if the store rejects that. The
// store is then like one that ignores conditions: only origin.Origin's inspection protects other writers.
func (b *s3Bucket) conditionally(
	kind writeKind, w origin.Write, request func(ifMatch, ifNoneMatch *string) error,
) error {
	if !b.unconditional[kind].Load() || w.Exclusive {
		var err error
		if w.Replaces == "" {
			err = request(nil, new("*"))
		} else {
			err = request(quote(w.Replaces), nil)
		}
		if !errors.Is(err, errNotImplemented) {
			return err
		}
	}
	if w.Exclusive {
		return fmt.Errorf("%w: it rejects If-None-Match", origin.ErrNotAtomic)
	}
	if err := request(nil, nil); err != nil {
		return err // the store may have rejected something else
	}
	b.unconditional[kind].Store(true)
	if w.ConditionDropped != nil {
		w.ConditionDropped()
	}
	return nil
}

func (b *s3Bucket) put(ctx context.Context, w origin.Write, data *origin.Payload) (string, error) {
	sum, err := data.Checksum(crc32.IEEETable)
	if err != nil {
		return "", err
	}
	in := s3.PutObjectInput{
		Bucket:        &b.name,
		Key:           &w.Key,
		ContentType:   &w.ContentType,
		Metadata:      w.Metadata,
		ContentLength: new(data.Size()),
		ChecksumCRC32: new(encodeChecksum(sum)),
	}
	kind := putIfMatch
	if w.Replaces == "" {
		kind = putIfAbsent
	}
	var out *s3.PutObjectOutput
	err = b.conditionally(kind, w, func(ifMatch, ifNoneMatch *string) error {
		in.IfMatch = ifMatch
		in.IfNoneMatch = ifNoneMatch
		return b.create(w, func(c *s3.Client, headers func(*s3.Options)) (err error) {
			in.Body = data.Open()
			out, err = c.PutObject(ctx, &in, unsignedPayload, headers)
			return err
		})
	})
	if err != nil {
		return "", err
	}
	return unquote(out.ETag), nil
}

func (b *s3Bucket) delete(ctx context.Context, key, version string) error {
	var out *s3.DeleteObjectOutput
	err := b.conditionally(deleteIfMatch, origin.Write{Replaces: version}, func(ifMatch, _ *string) error {
		return b.do(func(c *s3.Client) (err error) {
			out, err = c.DeleteObject(ctx, &s3.DeleteObjectInput{Bucket: &b.name, Key: &key, IfMatch: ifMatch})
			return err
		})
	})
	if err != nil {
		return err
	}
	// The SDK takes a proxy's page for success.
	response, ok := middleware.GetRawResponse(out.ResultMetadata).(*smithyhttp.Response)
	if !ok || (response.StatusCode != http.StatusNoContent && response.ContentLength != 0) {
		return malformed("the response does not confirm the deletion")
	}
	return nil
}

func (b *s3Bucket) createUpload(ctx context.Context, w origin.Write, _ string) (string, error) {
	var out *s3.CreateMultipartUploadOutput
	err := b.create(w, func(c *s3.Client, headers func(*s3.Options)) (err error) {
		out, err = c.CreateMultipartUpload(ctx, &s3.CreateMultipartUploadInput{
			Bucket:      &b.name,
			Key:         &w.Key,
			ContentType: &w.ContentType,
			Metadata:    w.Metadata,
		}, headers)
		return err
	})
	if err != nil {
		return "", err
	}
	return aws.ToString(out.UploadId), nil
}

// putPart has the store verify a checksum. The upload does not declare one, because MinIO would then
// refuse to copy parts into it.
func (b *s3Bucket) putPart(ctx context.Context, u origin.Upload, p origin.Part, data *origin.Payload) (string, error) {
	sum, err := data.Checksum(crc32.IEEETable)
	if err != nil {
		return "", err
	}
	var out *s3.UploadPartOutput
	err = b.do(func(c *s3.Client) (err error) {
		out, err = c.UploadPart(ctx, &s3.UploadPartInput{
			Bucket:        &b.name,
			Key:           &u.Key,
			UploadId:      &u.ID,
			PartNumber:    new(int32(p.Number)),
			Body:          data.Open(),
			ContentLength: new(data.Size()),
			ChecksumCRC32: new(encodeChecksum(sum)),
		}, unsignedPayload)
		return err
	})
	if err != nil {
		return "", err
	}
	return unquote(out.ETag), nil
}

func (b *s3Bucket) copyParts(
	ctx context.Context, u origin.Upload, source origin.Object, progress func(),
) ([]origin.Part, error) {
	size := origin.PartSize(source.Size)
	parts := make([]origin.Part, (source.Size+size-1)/size)
	group, ctx := errgroup.WithContext(ctx)
	group.SetLimit(copyConcurrency)
	for i := range parts {
		p := &parts[i]
		p.Number = i + 1
		p.Offset = int64(i) * size
		group.Go(func() (err error) {
			p.Tag, err = b.copyPart(ctx, u, p.Number, origin.Range{
				Key:     source.Key,
				Version: source.Version,
				Offset:  p.Offset,
				Length:  min(size, source.Size-p.Offset),
			})
			progress()
			return err
		})
	}
	return parts, group.Wait()
}

func (b *s3Bucket) copyPart(ctx context.Context, u origin.Upload, number int, source origin.Range) (string, error) {
	var out *s3.UploadPartCopyOutput
	err := b.do(func(c *s3.Client) (err error) {
		out, err = c.UploadPartCopy(ctx, &s3.UploadPartCopyInput{
			Bucket:            &b.name,
			Key:               &u.Key,
			UploadId:          &u.ID,
			PartNumber:        new(int32(number)),
			CopySource:        new(httpbinding.EscapePath(b.name+"/"+source.Key, false)),
			CopySourceIfMatch: quote(source.Version),
			CopySourceRange:   new(rangeHeader(source)),
		})
		return err
	})
	if err != nil {
		return "", err
	}
	if out.CopyPartResult == nil || unquote(out.CopyPartResult.ETag) == "" {
		return "", malformed("the response does not confirm the copy")
	}
	return unquote(out.CopyPartResult.ETag), nil
}

func (b *s3Bucket) complete(ctx context.Context, w origin.Write, u origin.Upload, parts []origin.Part) (string, error) {
	completed := make([]types.CompletedPart, len(parts))
	for i, p := range parts {
		completed[i] = types.CompletedPart{PartNumber: new(int32(p.Number)), ETag: quote(p.Tag)}
	}
	in := s3.CompleteMultipartUploadInput{
		Bucket:          &b.name,
		Key:             &u.Key,
		UploadId:        &u.ID,
		MultipartUpload: &types.CompletedMultipartUpload{Parts: completed},
	}
	kind := completeIfMatch
	if w.Replaces == "" {
		kind = completeIfAbsent
	}
	var out *s3.CompleteMultipartUploadOutput
	err := b.conditionally(kind, w, func(ifMatch, ifNoneMatch *string) error {
		in.IfMatch = ifMatch
		in.IfNoneMatch = ifNoneMatch
		return b.do(func(c *s3.Client) (err error) {
			out, err = c.CompleteMultipartUpload(ctx, &in)
			return err
		})
	})
	if err != nil {
		return "", err
	}
	return unquote(out.ETag), nil
}

func (b *s3Bucket) abort(ctx context.Context, u origin.Upload) error {
	return b.do(func(c *s3.Client) error {
		_, err := c.AbortMultipartUpload(ctx, &s3.AbortMultipartUploadInput{Bucket: &b.name, Key: &u.Key, UploadId: &u.ID})
		return err
	})
}
