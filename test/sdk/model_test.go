package sdk

import (
	"bytes"
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/zeebo/xxh3"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/sdk/admin"
)

// A version is only compared for equality. The zero version is unknown, or that of an absent key.
type version = uint64

var noVersion version

// A value is the result of one write, through the SDK or directly in the origin. A nil *value is
// the absence of a key.
type value struct {
	id   int
	data []byte
	attributes
	composed bool // may consist of several blobs, which leaves its digest unknown

	// The cluster chooses these. They are zero until a call has returned them, and then never change.
	version version
	etag    string
}

type attributes struct {
	contentType string
	metadata    map[string]string
	expires     bool
}

func (a attributes) equal(b attributes) bool {
	return a.contentType == b.contentType && maps.Equal(a.metadata, b.metadata) && a.expires == b.expires
}

func (v *value) String() string {
	if v == nil {
		return "absent"
	}
	return fmt.Sprintf("#%d (%d bytes)", v.id, len(v.data))
}

// An observation is what one call has said about a value. Its zero fields say nothing, except size.
type observation struct {
	size       int64
	data       []byte // from offset on
	offset     int64
	version    version
	etag       string
	digest     [16]byte
	attributes *attributes
}

func observeItem(it client.Item) observation {
	return observation{size: it.Size, data: it.Value, version: it.Version, etag: it.ETag}
}

func observeInfo(info client.Info) observation {
	return observation{
		size:       info.Size,
		version:    info.Version,
		etag:       info.ETag,
		digest:     info.Digest,
		attributes: &attributes{info.ContentType, info.Metadata, !info.Expires.IsZero()},
	}
}

// contradiction says why o is not an observation of v. It returns "" if it can be one.
func (v *value) contradiction(o observation) string {
	switch {
	case v == nil:
		return "it was found"
	case o.size != int64(len(v.data)):
		return fmt.Sprintf("the size is %d", o.size)
	case !bytes.HasPrefix(v.data[o.offset:], o.data):
		return "the bytes differ"
	case v.version != noVersion && o.version != noVersion && o.version != v.version:
		return fmt.Sprintf("the version is %v, not %v", o.version, v.version)
	case v.etag != "" && o.etag != "" && o.etag != v.etag:
		return fmt.Sprintf("the ETag is %s, not %s", o.etag, v.etag)
	case o.digest != [16]byte{} && o.digest != xxh3.Hash128(v.data).Bytes():
		return "the digest differs"
	case o.attributes != nil && !o.attributes.equal(v.attributes):
		return fmt.Sprintf("the attributes are %+v, not %+v", *o.attributes, v.attributes)
	}
	return ""
}

// An expectation holds the results that a read of a key may have.
type expectation struct {
	key    string
	values []*value
	// fixed means that the read cannot move on to a newer value if the origin has lost this one.
	fixed bool
}

func (e expectation) mayBeAbsent() bool { return slices.Contains(e.values, nil) }

func (e expectation) mayExist() bool {
	return slices.ContainsFunc(e.values, func(v *value) bool { return v != nil })
}

// narrow returns the expectation for further reads of the value that was observed.
func (e expectation) narrow(o observation) (expectation, error) {
	narrowed := expectation{key: e.key, fixed: true}
	var reasons []string
	for _, v := range e.values {
		if reason := v.contradiction(o); reason != "" {
			reasons = append(reasons, fmt.Sprintf("want %v, but %s", v, reason))
		} else {
			narrowed.values = append(narrowed.values, v)
		}
	}
	if len(narrowed.values) == 0 {
		return e, fmt.Errorf("%s: %s", e.key, strings.Join(reasons, "; or "))
	}
	if len(narrowed.values) == 1 {
		v := narrowed.values[0]
		v.version = cmp.Or(v.version, o.version)
		v.etag = cmp.Or(v.etag, o.etag)
	}
	return narrowed, nil
}

// A model is the state of a namespace.
type model struct {
	spec admin.NamespaceSpec
	// values holds the values that the cluster may show for each key. The last is the true one. There
	// are several if the origin has changed since the clients were last reopened, or if the namespace
	// may evict the key.
	values map[string][]*value
}

func newModel(spec admin.NamespaceSpec) *model {
	m := &model{spec: spec, values: map[string][]*value{}}
	for _, key := range keys {
		m.values[key] = []*value{nil}
	}
	return m
}

func (m *model) hasOrigin() bool { return m.spec.Origin != "" }
func (m *model) readOnly() bool  { return m.hasOrigin() && !m.spec.Writable }

func (m *model) current(key string) *value { return m.values[key][len(m.values[key])-1] }

// certain reports whether the cluster must show the key's true value.
func (m *model) certain(key string) bool { return len(m.values[key]) == 1 }

// expect returns the results that a live read may have.
func (m *model) expect(key string) expectation { return expectation{key: key, values: m.values[key]} }

// expectInRevision returns the result for a key in a revision that is listed now, while nothing is dirty.
func (m *model) expectInRevision(key string) expectation {
	object := m.current(key)
	if object != nil && m.spec.Writable {
		object = &value{id: object.id, data: object.data} // as the origin describes it
	}
	return expectation{key: key, values: []*value{object}, fixed: true}
}

// mayBeGone reports whether reading the bytes may fail with ErrChanged.
func (m *model) mayBeGone(e expectation) bool {
	current := m.current(e.key)
	replaced := func(v *value) bool { return v != nil && (current == nil || v.id != current.id) }
	if m.spec.Evict {
		return e.fixed
	}
	return m.hasOrigin() && e.fixed && slices.ContainsFunc(e.values, replaced)
}

// write records a write through the SDK, or a delete if v is nil.
func (m *model) write(key string, v *value) {
	m.values[key] = []*value{v}
	if m.spec.Evict && v != nil {
		m.values[key] = []*value{nil, v}
	}
}

// changeOrigin records a write or delete of which the cluster knows nothing.
func (m *model) changeOrigin(key string, v *value) { m.values[key] = append(m.values[key], v) }

// catchUp records that the cluster must show the key's true value.
func (m *model) catchUp(key string) { m.values[key] = []*value{m.current(key)} }
