package cloud

import (
	"context"
	"errors"
	"net/url"

	"github.com/aws/aws-sdk-go-v2/aws"
	"github.com/aws/aws-sdk-go-v2/service/s3"
	"github.com/aws/aws-sdk-go-v2/service/s3/types"

	"github.com/kvd-io/kvd/origin"
)

// versionPageSize is for the first page of a search. It is small because a key's versions are followed
// by those of all keys that start with it.
const versionPageSize = 100

func (b *s3Bucket) keepsVersions(ctx context.Context) (bool, error) {
	if b.isDirectoryBucket() {
		return false, nil
	}
	out, err := callS3(ctx, b, (*s3.Client).GetBucketVersioning, &s3.GetBucketVersioningInput{Bucket: &b.name})
	if errors.Is(err, errNotImplemented) {
		return false, nil
	}
	if err != nil {
		return false, needs("s3:GetBucketVersioning", err)
	}
	return out.Status == types.BucketVersioningStatusEnabled, nil
}

// findVersion searches the key's versions for its ETag, since ordinary listings have no version IDs.
func (b *s3Bucket) findVersion(ctx context.Context, obj origin.Object) (string, error) {
	if b.isDirectoryBucket() {
		return "", origin.ErrChanged
	}
	in := &s3.ListObjectVersionsInput{
		Bucket:       &b.name,
		Prefix:       &obj.Key,
		MaxKeys:      new(int32(versionPageSize)),
		EncodingType: types.EncodingTypeUrl,
	}
	for {
		out, err := callS3(ctx, b, (*s3.Client).ListObjectVersions, in)
		switch {
		case err != nil:
			return "", needs("s3:ListBucketVersions", err)
		case out.IsTruncated == nil:
			return "", malformed("the response is not a listing of versions")
		}
		for _, v := range out.Versions {
			if decodeKey(v.Key, out.EncodingType) != obj.Key {
				return "", origin.ErrChanged
			}
			if unquote(v.ETag) == obj.Version && sizeOf(v.Size) == obj.Size && aws.ToString(v.VersionId) != "" {
				return *v.VersionId, nil
			}
		}
		if !*out.IsTruncated || out.NextKeyMarker == nil {
			return "", origin.ErrChanged
		}
		in.KeyMarker = new(decodeKey(out.NextKeyMarker, out.EncodingType))
		in.VersionIdMarker = out.NextVersionIdMarker
		in.MaxKeys = new(int32(listPageSize)) // the whole search has the time of one request
	}
}

// decodeKey returns a key in a listing, or "" if it is malformed.
func decodeKey(key *string, encoding types.EncodingType) string {
	if encoding != types.EncodingTypeUrl {
		return aws.ToString(key)
	}
	decoded, _ := url.QueryUnescape(aws.ToString(key))
	return decoded
}
