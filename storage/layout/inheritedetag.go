package layout

import "strings"

// A copy of an origin's object has that object's entity tag, which cannot be derived from its bytes. Evicting
// the copy overwrites Attributes.ETag with a derived tag, and older servers would go on doing so.
//
// A copy therefore also keeps the tag in Attributes.GatewayETag, which an eviction leaves alone. That field is
// free unless the contents were written through kvd-s3.

const inheritedETagPrefix = "="

// WithInheritedETag returns a with an entity tag that outlasts the value's eviction, if there is room for one.
func (a Attributes) WithInheritedETag(etag string) Attributes {
	if a.GatewayETag == "" && etag != "" {
		a.GatewayETag = inheritedETagPrefix + etag
	}
	return a
}

// InheritedETag returns the inherited entity tag in Attributes.GatewayETag, or "". It takes precedence over
// Attributes.ETag.
func InheritedETag(stored string) string {
	etag, _ := cutCommitTime(stored)
	if inherited, ok := strings.CutPrefix(etag, inheritedETagPrefix); ok {
		return inherited
	}
	return ""
}
