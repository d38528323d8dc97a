package s3gateway

import (
	"cmp"
	"context"
	"crypto/md5"
	"encoding/hex"
	"encoding/xml"
	"errors"
	"io"
	"os"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/aws/aws-sdk-go-v2/aws"
	"github.com/aws/aws-sdk-go-v2/service/s3"
	"github.com/aws/aws-sdk-go-v2/service/s3/types"
	"github.com/versity/versitygw/backend"
	"github.com/versity/versitygw/s3api/middlewares"
	"github.com/versity/versitygw/s3api/utils"
	"github.com/versity/versitygw/s3err"
	"github.com/versity/versitygw/s3response"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/core"
)

// bodyBufferBytes is how much of a request's body is read at a time.
const bodyBufferBytes = 256 << 10

var bodyBuffers = sync.Pool{New: func() any { return new([bodyBufferBytes]byte) }}

const (
	// copyTimeout replaces the stall timeout for a copy, whose progress the gateway cannot see.
	copyTimeout = 15 * time.Minute
	// maxDeletes is the number of keys that one DeleteObjects may have, as in S3.
	maxDeletes = 1000
)

func (bucketBackend) PutObject(
	ctx context.Context, in s3response.PutObjectInput,
) (out s3response.PutObjectOutput, err error) {
	r := requestOf(ctx)
	attributes, err := attributesOf(r.http, in.Metadata)
	if err != nil {
		return out, err
	}
	w, err := r.create(*in.Bucket, *in.Key, []core.WriteOption{core.AttributesOf(attributes)})
	if err != nil {
		return out, err
	}
	etag, err := r.receive(w, in.Body, *in.ContentLength)
	if err != nil {
		return out, err
	}
	etag, err = r.storedETag(*in.Bucket, *in.Key, w.Info().Version, etag)
	if err != nil {
		return out, err
	}
	out = s3response.PutObjectOutput{ETag: *quote(etag), Size: in.ContentLength}
	if in.ChecksumAlgorithm != "" {
		out.ChecksumType = types.ChecksumTypeFullObject
	}
	return out, nil
}

// create returns a Writer that commits only if the request's conditions hold. Unless the Writer is
// closed first, it is aborted when r is closed.
func (r *request) create(bucket, key string, opts []core.WriteOption) (*core.Writer, error) {
	c, err := r.bucket(bucket)
	if err != nil {
		return nil, err
	}
	condition, err := r.writeCondition(c, key)
	if err != nil {
		return nil, err
	}
	w, err := c.Create(r.ctx, []byte(key), append(opts, condition)...)
	if err == nil {
		r.onClose(w.Abort)
	}
	return w, err
}

// writeCondition translates If-Match and If-None-Match into a precondition that the cluster checks
// atomically with the write.
func (r *request) writeCondition(c *core.Client, key string) (core.WriteOption, error) {
	ifMatch, ifNoneMatch := utils.ParsePreconditionMatchHeaders(r.http)
	switch {
	case ifNoneMatch != nil:
		return core.IfAbsent(), backend.EvaluateObjectPutPreconditions("", ifMatch, ifNoneMatch, false)
	case ifMatch == nil:
		return core.WriteOption{}, nil
	}
	info, err := c.Stat(r.ctx, []byte(key), core.WithConsistency(kvd.Linearizable), core.WithS3ETag())
	if err == nil && *ifMatch != "*" {
		err = backend.EvaluateObjectPutPreconditions(etagFor(info, ifMatch), ifMatch, nil, true)
	}
	return core.IfVersion(info.Version), err
}

// receive copies an upload's body to w. It commits only if the body has the declared length and
// matches every checksum and signature, which the readers verify when they reach its end. It returns
// the ETag, which is the body's MD5 hash.
func (r *request) receive(w *core.Writer, body io.Reader, length int64) (etag string, err error) {
	trailer, _ := body.(middlewares.ChecksumReader)
	algorithm, sums, err := utils.ParseChecksumHeadersAndSdkAlgo(r.http)
	if err != nil {
		return "", err
	}
	sum := sums[algorithm]
	if sum != "" {
		body, err = utils.NewHashReader(body, sum, hashType(algorithm))
		if err != nil {
			return "", err
		}
	}
	buf := bodyBuffers.Get().(*[bodyBufferBytes]byte)
	defer bodyBuffers.Put(buf)
	hash := md5.New()
	n, err := io.CopyBuffer(io.MultiWriter(w, hash), upload{r, body}, buf[:])
	if err != nil {
		return "", err
	}
	if n != length {
		return "", s3err.GetAPIError(s3err.ErrContentLengthMismatch)
	}
	etag = hex.EncodeToString(hash.Sum(nil))
	w.SetGatewayETag(etag)
	if err := w.Close(); err != nil {
		return "", err
	}
	// Clients take the checksum of a part from the response, to repeat it in CompleteMultipartUpload.
	if trailer != nil && trailer.Checksum() != "" {
		algorithm = types.ChecksumAlgorithm(trailer.Algorithm())
		sum = trailer.Checksum()
	}
	if sum != "" {
		r.http.Set("X-Amz-Checksum-"+string(hashType(algorithm)), sum)
	}
	return etag, nil
}

func hashType(algorithm types.ChecksumAlgorithm) utils.HashType {
	return utils.HashType(strings.ToLower(string(algorithm)))
}

// An upload reads object data from the client.
type upload struct {
	request *request
	body    io.Reader
}

func (u upload) Read(p []byte) (int, error) {
	r := u.request
	r.watchdog.Stop()
	defer r.watchdog.Reset(r.stallTimeout)
	_ = r.conn.SetReadDeadline(time.Now().Add(receiveTimeout)) // fails only if the read will
	n, err := u.body.Read(p)
	r.metrics.received.Add(float64(n))
	_, explained := errors.AsType[s3err.S3Error](err)
	switch {
	case err == nil || err == io.EOF || explained:
		return n, err
	case errors.Is(err, os.ErrDeadlineExceeded):
		return n, errRequestTimeout
	}
	return n, errIncompleteBody
}

// A copySource is the object that a copy reads.
type copySource struct {
	*core.Reader
	bucket, key string
	// etag is the ETag for a copy of the whole object to keep. It is empty if the object has only the SDK's.
	etag string
}

func (r *request) openSource(header string, conditions backend.PreConditions) (copySource, error) {
	bucket, key, version, err := backend.ParseCopySource(header)
	if err != nil {
		return copySource{}, err
	}
	if err := checkVersion(version); err != nil {
		return copySource{}, err
	}
	// Unlike opening it, this finds an object that no listing covers without downloading its start.
	if _, err := r.stat(bucket, key); err != nil {
		return copySource{}, err
	}
	reader, err := r.open(bucket, key)
	if err != nil {
		return copySource{}, err
	}
	info, err := reader.InfoWithS3ETag(r.ctx)
	if err != nil {
		return copySource{}, err
	}
	err = checkConditions(info, conditions)
	if errors.Is(err, s3err.GetAPIError(s3err.ErrNotModified)) {
		err = s3err.GetAPIError(s3err.ErrPreconditionFailed) // clients would take 304 for success
	}
	return copySource{Reader: reader, bucket: bucket, key: key, etag: cmp.Or(info.GatewayETag, info.S3ETag)}, err
}

// copy fills w with a range of src and commits it. Within a namespace, no data moves.
func (r *request) copy(w *core.Writer, src copySource, offset, length int64) error {
	r.watchdog.Reset(copyTimeout)
	if err := w.CopyRange(src.Reader, offset, length); err != nil {
		return err
	}
	return w.Close()
}

// copyObject stores all of src under a key.
func (r *request) copyObject(src copySource, bucket, key string, opts []core.WriteOption) (kvd.Info, error) {
	c, err := r.bucket(bucket)
	if err != nil {
		return kvd.Info{}, err
	}
	if bucket == src.bucket && c.WritesBack() { // only Copy lets the origin make the copy
		condition, err := r.writeCondition(c, key)
		if err != nil {
			return kvd.Info{}, err
		}
		r.watchdog.Reset(copyTimeout)
		all := append(slices.Clone(opts), condition, core.IfSourceVersion(src.Info().Version))
		info, err := c.Copy(r.ctx, []byte(src.key), []byte(key), all...)
		conflict, _ := errors.AsType[*kvd.ConflictError](err)
		if replaced := errors.Is(err, kvd.ErrNotFound) || (conflict != nil && conflict.Source); !replaced {
			return info, err
		}
	}
	w, err := r.create(bucket, key, opts)
	if err != nil {
		return kvd.Info{}, err
	}
	err = r.copy(w, src, 0, src.Size())
	return w.Info(), err
}

func (bucketBackend) CopyObject(
	ctx context.Context, in s3response.CopyObjectInput,
) (out s3response.CopyObjectOutput, err error) {
	r := requestOf(ctx)
	src, err := r.openSource(*in.CopySource, backend.PreConditions{
		IfMatch: in.CopySourceIfMatch, IfNoneMatch: in.CopySourceIfNoneMatch,
		IfModSince: in.CopySourceIfModifiedSince, IfUnmodeSince: in.CopySourceIfUnmodifiedSince,
	})
	if err != nil {
		return out, err
	}
	replace := in.MetadataDirective == types.MetadataDirectiveReplace
	requested, err := attributesOf(r.http, in.Metadata)
	if err != nil {
		return out, err
	}
	original, err := src.StatForWrite(r.ctx)
	if err != nil {
		return out, err
	}
	opts := []core.WriteOption{core.AttributesOf(attributesOfCopy(original, requested, in)), core.GatewayETag(src.etag)}
	if src.bucket == *in.Bucket && src.key == *in.Key {
		if !replace {
			return out, s3err.GetAPIError(s3err.ErrInvalidCopyDest)
		}
		// Changing the attributes must not bring back contents that were overwritten meanwhile.
		opts = append(opts, core.IfUnchanged(src.Info().Version))
	}
	info, err := r.copyObject(src, *in.Bucket, *in.Key, opts)
	if err != nil {
		return out, err
	}
	etag, err := r.storedETag(*in.Bucket, *in.Key, info.Version, cmp.Or(src.etag, info.ETag))
	if err != nil {
		return out, err
	}
	out.CopyObjectResult = &s3response.CopyObjectResult{ETag: quote(etag), LastModified: aws.Time(httpTime(time.Now()))}
	return out, nil
}

func (bucketBackend) DeleteObject(ctx context.Context, in *s3.DeleteObjectInput) (*s3.DeleteObjectOutput, error) {
	r := requestOf(ctx)
	c, err := r.bucket(*in.Bucket)
	if err != nil {
		return nil, err
	}
	err = r.delete(c, *in.Key, backend.ObjectDeletePreconditions{
		IfMatch: in.IfMatch, IfMatchLastModTime: in.IfMatchLastModifiedTime, IfMatchSize: in.IfMatchSize,
	})
	return &s3.DeleteObjectOutput{}, ignoreNotFound(err)
}

func (r *request) delete(c *core.Client, key string, conditions backend.ObjectDeletePreconditions) error {
	if conditions == (backend.ObjectDeletePreconditions{}) {
		_, err := c.Delete(r.ctx, []byte(key))
		return err
	}
	info, err := c.Stat(r.ctx, []byte(key), core.WithConsistency(kvd.Linearizable), core.WithS3ETag())
	if err != nil {
		return err
	}
	if aws.ToString(conditions.IfMatch) == "*" {
		conditions.IfMatch = nil
	}
	etag := etagFor(info, conditions.IfMatch)
	if err := backend.EvaluateObjectDeletePreconditions(etag, lastModified(info), info.Size, conditions); err != nil {
		return err
	}
	_, err = c.Delete(r.ctx, []byte(key), core.IfVersion(info.Version))
	return err
}

func ignoreNotFound(err error) error {
	if errors.Is(err, kvd.ErrNotFound) {
		return nil
	}
	return err
}

func (bucketBackend) DeleteObjects(
	ctx context.Context, in *s3.DeleteObjectsInput,
) (out s3response.DeleteResult, err error) {
	r := requestOf(ctx)
	objects := in.Delete.Objects
	if len(objects) > maxDeletes {
		return out, s3err.GetAPIError(s3err.ErrMalformedXML)
	}
	keys := make([][]byte, len(objects))
	for i, o := range objects {
		if o.ETag != nil || o.Size != nil || o.LastModifiedTime != nil {
			return out, notImplemented("A condition in DeleteObjects")
		}
		if err := checkVersion(aws.ToString(o.VersionId)); err != nil {
			return out, err
		}
		keys[i] = []byte(aws.ToString(o.Key))
	}
	var options struct{ Quiet bool } // versitygw does not pass it on
	if xml.Unmarshal(r.http.BodyRaw(), &options) != nil {
		return out, s3err.GetAPIError(s3err.ErrMalformedXML)
	}
	c, err := r.bucket(*in.Bucket)
	if err != nil {
		return out, err
	}
	for i, result := range c.DeleteMany(r.ctx, keys) {
		if ignoreNotFound(result.Err) == nil {
			if !options.Quiet {
				out.Deleted = append(out.Deleted, types.DeletedObject{Key: objects[i].Key})
			}
			continue
		}
		failure := toS3Error(result.Err).BaseError()
		if failure.HTTPStatusCode >= 500 || errors.Is(result.Err, kvd.ErrUnknownNamespace) {
			return s3response.DeleteResult{}, result.Err // clients retry requests, but not single keys
		}
		out.Error = append(out.Error, types.Error{Key: objects[i].Key, Code: &failure.Code, Message: &failure.Description})
	}
	return out, nil
}
