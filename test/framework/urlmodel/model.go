package urlmodel

import (
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"
)

// A version identifies a value by its size, which is unique, so that a listing also shows which value it has.
type version = int

// absent is the version of an object that does not exist.
const absent version = 0

// A state is the result of a write or delete.
type state struct {
	version   version
	inCluster bool      // whether the cluster has acknowledged it
	stored    time.Time // since when the bucket is known to have had it, or zero while it may be dirty
}

func (s state) dirty() bool { return s.stored.IsZero() }

// A viewpoint determines which states a read must not miss.
type viewpoint struct {
	inCluster bool
	since     time.Time // the read sees the bucket as it was at this time or later
}

func (p viewpoint) mustSee(s state) bool {
	if p.inCluster && s.inCluster {
		return true
	}
	return !s.dirty() && !s.stored.After(p.since)
}

// An object is the history of one key, the oldest state first. The key was absent before that.
type object []state

func (o object) latest() version {
	if len(o) == 0 {
		return absent
	}
	return o[len(o)-1].version
}

func (o object) dirty() bool { return slices.ContainsFunc(o, state.dirty) }

func (o object) hasHad(v version) bool {
	return slices.ContainsFunc(o, func(s state) bool { return s.version == v })
}

// visibleFrom returns the versions that a read may see.
func (o object) visibleFrom(p viewpoint) []version {
	var versions []version
	for _, s := range slices.Backward(o) {
		versions = append(versions, s.version)
		if p.mustSee(s) {
			return versions
		}
	}
	return append(versions, absent)
}

func (s state) String() string {
	if !s.inCluster {
		return fmt.Sprintf("%d (bucket)", s.version)
	}
	return fmt.Sprintf("%d (cluster)", s.version)
}

type tag struct {
	name    string
	dir     string
	origin  string // of the namespace that stores it
	objects map[string]version
}

// A model is what the users were promised. Its keys and directories are relative to the bucket. A
// directory is empty or ends in a slash.
type model struct {
	objects map[string]object
	tags    []tag
	values  []string // by version
}

func newModel() model {
	return model{objects: map[string]object{}, values: []string{absent: ""}}
}

// newVersion returns a new version whose value begins with that of base.
func (m *model) newVersion(base version) version {
	v := len(m.values)
	letter := string(rune('a' + v%26))
	m.values = append(m.values, m.values[base]+strings.Repeat(letter, v-base))
	return v
}

// keys returns the known keys under dir in order, including those that are absent.
func (m *model) keys(dir string) []string { return slices.Sorted(maps.Keys(under(m.objects, dir))) }

func under[V any](all map[string]V, dir string) map[string]V {
	part := maps.Clone(all)
	maps.DeleteFunc(part, func(key string, _ V) bool { return !strings.HasPrefix(key, dir) })
	return part
}

// latest returns the objects that exist under dir.
func (m *model) latest(dir string) map[string]version {
	objects := map[string]version{}
	for key, o := range under(m.objects, dir) {
		if o.latest() != absent {
			objects[key] = o.latest()
		}
	}
	return objects
}

// store records a change that went straight to the bucket.
func (m *model) store(key string, v version) {
	m.objects[key] = append(m.objects[key], state{version: v, stored: time.Now()})
}

// write records a change in the cluster.
func (m *model) write(key string, v version) {
	m.objects[key] = append(m.objects[key], state{version: v, inCluster: true})
}

func (m *model) flush(dir string) {
	for _, o := range under(m.objects, dir) {
		for i := range o {
			if o[i].dirty() {
				o[i].stored = time.Now()
			}
		}
	}
}

// dirty reports whether the bucket may lack a change under dir.
func (m *model) dirty(dir string) bool {
	return slices.ContainsFunc(m.keys(dir), func(key string) bool { return m.objects[key].dirty() })
}

// writtenInCluster reports whether the cluster has ever acknowledged a change under dir.
func (m *model) writtenInCluster(dir string) bool {
	for _, o := range under(m.objects, dir) {
		if slices.ContainsFunc(o, func(s state) bool { return s.inCluster }) {
			return true
		}
	}
	return false
}

// tagsAround returns the tags with a name whose URLs contain dir.
func (m *model) tagsAround(name, dir string) []tag {
	return slices.DeleteFunc(slices.Clone(m.tags), func(t tag) bool {
		return t.name != name || !strings.HasPrefix(dir, t.dir)
	})
}

// tagAt returns the position in m.tags of the tag of exactly dir, or -1.
func (m *model) tagAt(name, dir string) int {
	return slices.IndexFunc(m.tags, func(t tag) bool { return t.name == name && t.dir == dir })
}
