package cloud

import (
	"hash/crc32"
	"strings"

	"github.com/aws/aws-sdk-go-v2/aws"
	v4 "github.com/aws/aws-sdk-go-v2/aws/signer/v4"
	"github.com/aws/aws-sdk-go-v2/service/s3"
	"github.com/aws/aws-sdk-go-v2/service/s3/types"

	"github.com/kvd-io/kvd/origin"
)

// Checksums
//
// Like AWS's own uploaders, the driver sends a CRC-32 with all data, unless the configuration asks
// for checksums only when they are required. S3 demands that the requests of a multipart upload
// agree: if it has declared a checksum, each part has one and the completion lists them, and
// otherwise no part has one. Any node can continue an upload, whatever its configuration, so the
// declaration travels in the upload's ID, and each checksum in its part's tag.
//
// An upload that is to take copied parts declares none, because MinIO would refuse to copy them.

// checksummedPrefix precedes the service's ID of an upload that has declared a checksum.
const checksummedPrefix = "crc32 "

// An s3Upload is a decoded origin.Upload.ID.
type s3Upload struct {
	id          string
	checksummed bool
}

func decodeS3Upload(u origin.Upload) s3Upload {
	id, checksummed := strings.CutPrefix(u.ID, checksummedPrefix)
	return s3Upload{id, checksummed}
}

func (u s3Upload) encode() string {
	if u.checksummed && u.id != "" {
		return checksummedPrefix + u.id
	}
	return u.id
}

// partTag returns the origin.Part.Tag for a response, which has no checksum if the service ignores
// those. An ETag contains no quotes, so one separates the two.
func (u s3Upload) partTag(etag, checksum *string) string {
	tag := unquote(etag)
	if tag == "" || !u.checksummed || aws.ToString(checksum) == "" {
		return tag
	}
	return tag + `"` + *checksum
}

func completedPart(p origin.Part) types.CompletedPart {
	etag, checksum, _ := strings.Cut(p.Tag, `"`)
	return types.CompletedPart{PartNumber: new(int32(p.Number)), ETag: quote(etag), ChecksumCRC32: optional(checksum)}
}

// checksumOf returns the checksum of a request's data if one is wanted, and the option for signing
// the request. A signature that covers a checksum saves a pass of SHA-256 over the data.
func checksumOf(data *origin.Payload, wanted bool) (checksum *string, signing func(*s3.Options), err error) {
	if !wanted {
		return nil, func(*s3.Options) {}, nil
	}
	sum, err := data.Checksum(crc32.IEEETable)
	return new(encodeChecksum(sum)), s3.WithAPIOptions(v4.SwapComputePayloadSHA256ForUnsignedPayloadMiddleware), err
}
