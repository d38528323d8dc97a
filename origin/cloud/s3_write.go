package cloud

import (
	"context"
	"crypto/md5"
	"encoding/base64"
	"errors"
	"io"
	"net/http"

	"github.com/aws/aws-sdk-go-v2/aws"
	"github.com/aws/aws-sdk-go-v2/aws/middleware"
	"github.com/aws/aws-sdk-go-v2/service/s3"
	"github.com/aws/aws-sdk-go-v2/service/s3/types"
	"github.com/aws/smithy-go/encoding/httpbinding"
	smithyhttp "github.com/aws/smithy-go/transport/http"

	"github.com/kvd-io/kvd/origin"
)

func quote(etag string) *string { return new(`"` + etag + `"`) }

func (b *s3Bucket) put(ctx context.Context, w origin.Write, data *origin.Payload) (string, error) {
	checksum, signing, err := checksumOf(data, b.checksums)
	if err != nil {
		return "", err
	}
	in := s3.PutObjectInput{
		Bucket:        &b.name,
		Key:           &w.Key,
		ContentType:   &w.ContentType,
		Metadata:      w.Metadata,
		ContentLength: new(data.Size()),
		ChecksumCRC32: checksum,
	}
	kind := putIfMatch
	if w.Replaces == "" {
		kind = putIfAbsent
	}
	var out *s3.PutObjectOutput
	err = b.conditionally(ctx, kind, w, func(ifMatch, ifNoneMatch *string) error {
		in.IfMatch = ifMatch
		in.IfNoneMatch = ifNoneMatch
		return b.create(ctx, w, func(c *s3.Client, headers func(*s3.Options)) (err error) {
			in.Body = data.Open()
			out, err = c.PutObject(ctx, &in, signing, headers)
			return err
		})
	})
	if err != nil {
		return "", err
	}
	return unquote(out.ETag), nil
}

func (b *s3Bucket) delete(ctx context.Context, w origin.Write) error {
	var out *s3.DeleteObjectOutput
	send := func(ifMatch, _ *string) error {
		return b.do(ctx, func(c *s3.Client) (err error) {
			out, err = c.DeleteObject(ctx, &s3.DeleteObjectInput{Bucket: &b.name, Key: &w.Key, IfMatch: ifMatch})
			return err
		})
	}
	var err error
	if w.Replaces == "" {
		err = send(nil, nil)
	} else {
		err = b.conditionally(ctx, deleteIfMatch, w, send)
	}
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
	upload := s3Upload{checksummed: b.checksums && (!w.CopiesParts || b.isDirectoryBucket())}
	var algorithm types.ChecksumAlgorithm
	if upload.checksummed {
		algorithm = types.ChecksumAlgorithmCrc32
	}
	var out *s3.CreateMultipartUploadOutput
	err := b.create(ctx, w, func(c *s3.Client, headers func(*s3.Options)) (err error) {
		out, err = c.CreateMultipartUpload(ctx, &s3.CreateMultipartUploadInput{
			Bucket:            &b.name,
			Key:               &w.Key,
			ContentType:       &w.ContentType,
			Metadata:          w.Metadata,
			ChecksumAlgorithm: algorithm,
		}, headers)
		return err
	})
	if err != nil {
		return "", err
	}
	upload.id = aws.ToString(out.UploadId)
	return upload.encode(), nil
}

func (b *s3Bucket) putPart(ctx context.Context, u origin.Upload, p origin.Part, data *origin.Payload) (string, error) {
	upload := decodeS3Upload(u)
	checksum, signing, err := checksumOf(data, upload.checksummed)
	if err != nil {
		return "", err
	}
	var contentMD5 *string
	// An upload with copied parts takes no other checksum than MD5, which a directory bucket rejects.
	if b.checksums && !upload.checksummed && !b.isDirectoryBucket() {
		hash := md5.New()
		if _, err := io.Copy(hash, data.Open()); err != nil {
			return "", err
		}
		contentMD5 = new(base64.StdEncoding.EncodeToString(hash.Sum(nil)))
	}
	var out *s3.UploadPartOutput
	err = b.do(ctx, func(c *s3.Client) (err error) {
		out, err = c.UploadPart(ctx, &s3.UploadPartInput{
			Bucket:        &b.name,
			Key:           &u.Key,
			UploadId:      &upload.id,
			PartNumber:    new(int32(p.Number)),
			Body:          data.Open(),
			ContentLength: new(data.Size()),
			ChecksumCRC32: checksum,
			ContentMD5:    contentMD5,
		}, signing)
		return err
	})
	if err != nil {
		return "", err
	}
	return upload.partTag(out.ETag, out.ChecksumCRC32), nil
}

func (b *s3Bucket) copyPart(ctx context.Context, u origin.Upload, p origin.Part, source origin.Range) (string, error) {
	upload := decodeS3Upload(u)
	out, err := callS3(ctx, b, (*s3.Client).UploadPartCopy, &s3.UploadPartCopyInput{
		Bucket:            &b.name,
		Key:               &u.Key,
		UploadId:          &upload.id,
		PartNumber:        new(int32(p.Number)),
		CopySource:        new(httpbinding.EscapePath(b.name+"/"+source.Key, false)),
		CopySourceIfMatch: quote(source.Version),
		CopySourceRange:   new(rangeHeader(source)),
	})
	if err != nil {
		return "", err
	}
	if out.CopyPartResult == nil || unquote(out.CopyPartResult.ETag) == "" {
		return "", malformed("the response does not confirm the copy")
	}
	return upload.partTag(out.CopyPartResult.ETag, out.CopyPartResult.ChecksumCRC32), nil
}

func (b *s3Bucket) complete(ctx context.Context, w origin.Write, u origin.Upload, parts []origin.Part) (string, error) {
	completed := make([]types.CompletedPart, len(parts))
	for i, p := range parts {
		completed[i] = completedPart(p)
	}
	upload := decodeS3Upload(u)
	in := s3.CompleteMultipartUploadInput{
		Bucket:          &b.name,
		Key:             &u.Key,
		UploadId:        &upload.id,
		MultipartUpload: &types.CompletedMultipartUpload{Parts: completed},
	}
	kind := completeIfMatch
	if w.Replaces == "" {
		kind = completeIfAbsent
	}
	var out *s3.CompleteMultipartUploadOutput
	err := b.conditionally(ctx, kind, w, func(ifMatch, ifNoneMatch *string) error {
		in.IfMatch = ifMatch
		in.IfNoneMatch = ifNoneMatch
		return b.do(ctx, func(c *s3.Client) (err error) {
			out, err = c.CompleteMultipartUpload(ctx, &in)
			return err
		})
	})
	switch {
	case errors.Is(err, origin.ErrInternal) && b.wasAborted(ctx, w, upload):
		return "", origin.ErrNoUpload
	case err != nil:
		return "", err
	case unquote(out.ETag) == "" && out.Key != nil:
		return b.versionMadeBy(ctx, w), nil // Ceph 16 confirms a completion without its ETag
	}
	return unquote(out.ETag), nil
}

// versionMadeBy returns the version of w's key, or "" unless that is known to be the result of w.
func (b *s3Bucket) versionMadeBy(ctx context.Context, w origin.Write) string {
	current, writeID, err := b.head(ctx, w.Key, "")
	if err != nil || !origin.SameWrite(writeID, w.ID) {
		return ""
	}
	return current.Version
}

// wasAborted reports whether an upload is known to have ended without changing its key. Ceph 16
// answers its completion with an internal error, which would otherwise be retried forever.
func (b *s3Bucket) wasAborted(ctx context.Context, w origin.Write, upload s3Upload) bool {
	in := s3.ListPartsInput{Bucket: &b.name, Key: &w.Key, UploadId: &upload.id, MaxParts: new(int32(1))}
	_, err := callS3(ctx, b, (*s3.Client).ListParts, &in)
	if !errors.Is(uploadError(err), origin.ErrNoUpload) {
		return false
	}
	current, writeID, err := b.head(ctx, w.Key, "")
	answered := err == nil || errors.Is(err, origin.ErrNotFound)
	return answered && current.Version == w.Replaces && !origin.SameWrite(writeID, w.ID)
}

func (b *s3Bucket) abort(ctx context.Context, u origin.Upload) error {
	in := s3.AbortMultipartUploadInput{Bucket: &b.name, Key: &u.Key, UploadId: new(decodeS3Upload(u).id)}
	_, err := callS3(ctx, b, (*s3.Client).AbortMultipartUpload, &in)
	return needs("s3:AbortMultipartUpload", err)
}
