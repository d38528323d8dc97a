package layout

import (
	"strconv"
	"strings"
)

// A writer can choose a value's modification time, and a rename keeps it, so that time can go backward.
// S3 clients rely on a time that does not: they skip an object that is no newer than their copy. The
// leader therefore records the time of the commit with each value whose writer has chosen another.
//
// That time is a suffix of Attributes.GatewayETag. A field of its own
// would make older clients reject the attributes, and older servers would drop it from their replicas.
// To an older kvd-s3, the whole string is an entity tag that is not a hash, since it has a hyphen.

const commitTimeSeparator = "-t"

// WithCommitTime returns a with the time of its value's commit, in Unix milliseconds. Zero removes the time.
func (a Attributes) WithCommitTime(unixMS int64) Attributes {
	a.GatewayETag, _ = cutCommitTime(a.GatewayETag)
	stamped := a.GatewayETag + commitTimeSeparator + strconv.FormatInt(unixMS, 10)
	if unixMS != 0 && isETag(stamped) { // The entity tags of S3 leave enough room.
		a.GatewayETag = stamped
	}
	return a
}

// SplitGatewayETag returns the entity tag of kvd-s3 in Attributes.GatewayETag, and the time of the commit or zero.
func SplitGatewayETag(stored string) (etag string, commitUnixMS int64) {
	etag, commitUnixMS = cutCommitTime(stored)
	if strings.HasPrefix(etag, inheritedETagPrefix) {
		return "", commitUnixMS
	}
	return etag, commitUnixMS
}

func cutCommitTime(stored string) (etag string, commitUnixMS int64) {
	etag, suffix, found := strings.Cut(stored, commitTimeSeparator)
	if !found {
		return stored, 0
	}
	unixMS, err := strconv.ParseInt(suffix, 10, 64)
	if err != nil {
		return stored, 0
	}
	return etag, unixMS
}
