package s3gateway

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/aws/aws-sdk-go-v2/aws"
	"github.com/aws/aws-sdk-go-v2/service/s3"
	"github.com/aws/aws-sdk-go-v2/service/s3/types"
	"github.com/versity/versitygw/backend"
	"github.com/versity/versitygw/s3api/utils"
	"github.com/versity/versitygw/s3err"
	"github.com/versity/versitygw/s3response"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/core"
)

func (bucketBackend) CreateMultipartUpload(
	ctx context.Context, in s3response.CreateMultipartUploadInput,
) (out s3response.InitiateMultipartUploadResult, err error) {
	r := requestOf(ctx)
	c, err := r.bucket(*in.Bucket)
	if err != nil {
		return out, err
	}
	attributes, err := attributesOf(r.http, in.Metadata)
	if err != nil {
		return out, err
	}
	m, err := c.CreateMultipart(r.ctx, []byte(*in.Key), core.AttributesOf(attributes))
	if err != nil {
		return out, err
	}
	return s3response.InitiateMultipartUploadResult{Bucket: *in.Bucket, Key: *in.Key, UploadId: m.ID()}, nil
}

func (r *request) multipart(bucket, key, id string) (*core.Multipart, error) {
	c, err := r.bucket(bucket)
	if err != nil {
		return nil, err
	}
	return c.Multipart([]byte(key), id), nil
}

// createPart is like create for a part.
func (r *request) createPart(bucket, key, id string, number int32) (*core.Writer, error) {
	m, err := r.multipart(bucket, key, id)
	if err != nil {
		return nil, err
	}
	w, err := m.CreatePart(r.ctx, int(number))
	if err == nil {
		r.onClose(w.Abort)
	}
	return w, err
}

func (bucketBackend) UploadPart(ctx context.Context, in *s3.UploadPartInput) (*s3.UploadPartOutput, error) {
	r := requestOf(ctx)
	w, err := r.createPart(*in.Bucket, *in.Key, *in.UploadId, *in.PartNumber)
	if err != nil {
		return nil, err
	}
	etag, err := r.receive(w, in.Body, *in.ContentLength)
	if err != nil {
		return nil, err
	}
	return &s3.UploadPartOutput{ETag: quote(etag)}, nil
}

func (bucketBackend) UploadPartCopy(
	ctx context.Context, in *s3.UploadPartCopyInput,
) (out s3response.CopyPartResult, err error) {
	r := requestOf(ctx)
	w, err := r.createPart(*in.Bucket, *in.Key, *in.UploadId, *in.PartNumber)
	if err != nil {
		return out, err
	}
	src, err := r.openSource(*in.CopySource, backend.PreConditions{
		IfMatch: in.CopySourceIfMatch, IfNoneMatch: in.CopySourceIfNoneMatch,
		IfModSince: in.CopySourceIfModifiedSince, IfUnmodeSince: in.CopySourceIfUnmodifiedSince,
	})
	if err != nil {
		return out, err
	}
	offset, length, err := backend.ParseCopySourceRange(src.Size(), *in.CopySourceRange)
	if err != nil {
		return out, err
	}
	length = min(length, src.Size()-offset) // versitygw's length for "bytes=N-" is one too large
	if err := r.copy(w, src, offset, length); err != nil {
		return out, err
	}
	return s3response.CopyPartResult{ETag: quote(w.Info().ETag), LastModified: httpTime(time.Now())}, nil
}

func (bucketBackend) CompleteMultipartUpload(
	ctx context.Context, in *s3.CompleteMultipartUploadInput,
) (out s3response.CompleteMultipartUploadResult, versionID string, err error) {
	r := requestOf(ctx)
	c, err := r.bucket(*in.Bucket)
	if err != nil {
		return out, "", err
	}
	parts, err := parseParts(in.MultipartUpload.Parts)
	if err != nil {
		return out, "", err
	}
	m := c.Multipart([]byte(*in.Key), *in.UploadId)
	// If the upload has ended, this may be a retry of the request that completed it.
	if err := r.checkAssembly(m, parts, in); err != nil && !errors.Is(err, kvd.ErrNoSuchMultipart) {
		return out, "", err
	}
	condition, err := r.writeCondition(c, *in.Key)
	if err != nil {
		return out, "", err
	}
	// Complete verifies the ETags of the parts, so the object's ETag can be computed from the request.
	info, err := m.Complete(r.ctx, parts, condition, core.GatewayETag(multipartETag(parts)))
	if err != nil {
		return out, "", err
	}
	etag, err := r.storedETag(*in.Bucket, *in.Key, info.Version, etagOf(info))
	return s3response.CompleteMultipartUploadResult{Bucket: in.Bucket, Key: in.Key, ETag: quote(etag)}, "", err
}

func parseParts(listed []types.CompletedPart) ([]kvd.Part, error) {
	parts := make([]kvd.Part, len(listed))
	for i, p := range listed {
		if p.PartNumber == nil || p.ETag == nil {
			return nil, s3err.GetAPIError(s3err.ErrMalformedXML)
		}
		parts[i] = kvd.Part{Number: int(*p.PartNumber), ETag: strings.Trim(*p.ETag, `"`)}
		if parts[i].Number < 1 {
			return nil, s3err.GetInvalidArgumentErr(s3err.InvalidArgCompleteMpPartNumber, strconv.Itoa(parts[i].Number))
		}
		if parts[i].ETag == "" { // the SDK would accept any part
			return nil, s3err.GetAPIError(s3err.ErrInvalidPart)
		}
		if i > 0 && parts[i].Number <= parts[i-1].Number {
			return nil, s3err.GetAPIError(s3err.ErrInvalidPartOrder)
		}
	}
	return parts, nil
}

// checkAssembly verifies the size and the checksum that a request expects of the whole object. The
// parts were verified as they arrived and are identified by their entity tags, so the object's
// checksum follows from those that the request lists for them.
func (r *request) checkAssembly(m *core.Multipart, parts []kvd.Part, in *s3.CompleteMultipartUploadInput) error {
	sums, err := utils.ParseCompleteMpChecksumHeaders(r.http)
	if err != nil || (len(sums) == 0 && in.MpuObjectSize == nil) {
		return err
	}
	stored, err := m.Parts(r.ctx)
	if err != nil {
		return err
	}
	sizes := make([]int64, len(parts))
	var total int64
	for i, p := range parts {
		j, found := slices.BinarySearchFunc(stored, p.Number, func(s kvd.Part, number int) int {
			return s.Number - number
		})
		if !found {
			return s3err.GetInvalidPartErr(m.ID(), int32(p.Number), p.ETag)
		}
		sizes[i] = stored[j].Size
		total += sizes[i]
	}
	if in.MpuObjectSize != nil && *in.MpuObjectSize != total {
		return s3err.GetIncorrectMpObjectSizeErr(total, *in.MpuObjectSize)
	}
	for algorithm, sum := range sums {
		want, _, _ := strings.Cut(sum, "-") // a composite checksum may end in the number of parts
		valid := combineChecksums(algorithm, in.MultipartUpload.Parts, sizes)
		if valid == nil {
			return notImplemented("Verifying an object's checksum without those of its parts")
		}
		if !slices.Contains(valid, want) {
			return s3err.GetChecksumBadDigestErr(algorithm)
		}
	}
	return nil
}

// combineChecksums returns the checksums that an object with the given parts has: the hash of the
// parts' checksums and, for a CRC, that of the contents. It returns none if a part has no checksum.
func combineChecksums(algorithm types.ChecksumAlgorithm, parts []types.CompletedPart, sizes []int64) []string {
	composite, err := utils.NewCompositeChecksumReader(hashType(algorithm))
	hasComposite := err == nil
	var crc string
	for i, p := range parts {
		sum := partChecksum(p, algorithm)
		if !utils.IsValidChecksum(sum, algorithm) || (hasComposite && composite.Process(sum) != nil) {
			return nil
		}
		if i == 0 {
			crc = sum
		} else {
			crc, _ = utils.AddCRCChecksum(algorithm, crc, sum, sizes[i]) // empty for other algorithms
		}
	}
	if !hasComposite {
		return []string{crc}
	}
	return []string{crc, composite.Sum()}
}

func partChecksum(p types.CompletedPart, algorithm types.ChecksumAlgorithm) string {
	return aws.ToString(map[types.ChecksumAlgorithm]*string{
		types.ChecksumAlgorithmCrc32: p.ChecksumCRC32, types.ChecksumAlgorithmCrc32c: p.ChecksumCRC32C,
		types.ChecksumAlgorithmCrc64nvme: p.ChecksumCRC64NVME, types.ChecksumAlgorithmMd5: p.ChecksumMD5,
		types.ChecksumAlgorithmSha1: p.ChecksumSHA1, types.ChecksumAlgorithmSha256: p.ChecksumSHA256,
		types.ChecksumAlgorithmSha512: p.ChecksumSHA512, types.ChecksumAlgorithmXxhash64: p.ChecksumXXHASH64,
		types.ChecksumAlgorithmXxhash3: p.ChecksumXXHASH3, types.ChecksumAlgorithmXxhash128: p.ChecksumXXHASH128,
	}[algorithm])
}

func (bucketBackend) AbortMultipartUpload(ctx context.Context, in *s3.AbortMultipartUploadInput) error {
	r := requestOf(ctx)
	if in.IfMatchInitiatedTime != nil {
		return notImplemented("The header x-amz-if-match-initiated-time")
	}
	m, err := r.multipart(*in.Bucket, *in.Key, *in.UploadId)
	if err != nil {
		return err
	}
	return m.Abort(r.ctx)
}

func (bucketBackend) ListParts(ctx context.Context, in *s3.ListPartsInput) (out s3response.ListPartsResult, err error) {
	r := requestOf(ctx)
	after, err := strconv.Atoi(*in.PartNumberMarker)
	if err != nil && *in.PartNumberMarker != "" {
		return out, s3err.GetInvalidArgMaxLimiter("part-number-marker", *in.PartNumberMarker)
	}
	m, err := r.multipart(*in.Bucket, *in.Key, *in.UploadId)
	if err != nil {
		return out, err
	}
	parts, err := m.Parts(r.ctx)
	out = s3response.ListPartsResult{
		Bucket:           *in.Bucket,
		Key:              *in.Key,
		UploadID:         *in.UploadId,
		StorageClass:     types.StorageClassStandard,
		PartNumberMarker: after,
		MaxParts:         int(*in.MaxParts),
	}
	for _, p := range parts {
		if p.Number <= after {
			continue
		}
		if len(out.Parts) == out.MaxParts {
			out.IsTruncated = true
			break
		}
		etag := cmp.Or(p.GatewayETag, p.ETag)
		out.Parts = append(out.Parts,
			s3response.Part{PartNumber: p.Number, Size: p.Size, ETag: *quote(etag), LastModified: httpTime(p.ModTime)})
		out.NextPartNumberMarker = p.Number
	}
	return out, err
}

func (bucketBackend) ListMultipartUploads(
	ctx context.Context, in *s3.ListMultipartUploadsInput,
) (out s3response.ListMultipartUploadsResult, err error) {
	r := requestOf(ctx)
	c, err := r.bucket(*in.Bucket)
	if err != nil {
		return out, err
	}
	uploads, err := c.ListMultiparts(r.ctx, []byte(*in.Prefix))
	out = s3response.ListMultipartUploadsResult{
		Bucket:         *in.Bucket,
		Prefix:         *in.Prefix,
		Delimiter:      *in.Delimiter,
		MaxUploads:     int(*in.MaxUploads),
		KeyMarker:      *in.KeyMarker,
		UploadIDMarker: *in.UploadIdMarker,
	}
	fillUploads(&out, uploads)
	return out, err
}

// fillUploads adds the page that out's prefix, delimiter, markers and limit select. The uploads are
// in order of key and age.
func fillUploads(out *s3response.ListMultipartUploadsResult, uploads []kvd.MultipartInfo) {
	// If the marked upload has ended, its key starts over, so that none is omitted.
	marked := slices.IndexFunc(uploads, func(u kvd.MultipartInfo) bool {
		return string(u.Key) == out.KeyMarker && u.ID == out.UploadIDMarker
	})
	var lastKey, lastID string
	for _, u := range uploads[marked+1:] {
		key, id := string(u.Key), u.ID
		if dir, _, found := strings.Cut(strings.TrimPrefix(key, out.Prefix), out.Delimiter); found && out.Delimiter != "" {
			key = out.Prefix + dir + out.Delimiter
			id = ""
		}
		beforeMarker := key < out.KeyMarker || (key == out.KeyMarker && (out.UploadIDMarker == "" || id == ""))
		if beforeMarker || (key == lastKey && id == lastID) {
			continue
		}
		if len(out.Uploads)+len(out.CommonPrefixes) == out.MaxUploads {
			out.IsTruncated = out.MaxUploads > 0
			out.NextKeyMarker = lastKey
			out.NextUploadIDMarker = lastID
			return
		}
		if id == "" {
			out.CommonPrefixes = append(out.CommonPrefixes, s3response.CommonPrefix{Prefix: key})
		} else {
			out.Uploads = append(out.Uploads, s3response.Upload{
				Key:          key,
				UploadID:     id,
				Initiated:    httpTime(u.Created),
				StorageClass: types.StorageClassStandard,
			})
		}
		lastKey = key
		lastID = id
	}
}
