package urlmodel

import (
	"maps"
	"slices"
	"strings"

	"github.com/kvd-io/kvd/internal/objecturl"
)

// A version identifies a value by its size, which is unique, so that a listing also shows which value it has.
type version = int

// absent is the version of an object that does not exist.
const absent version = 0

func valueOf(v version) string { return strings.Repeat(string(rune('a'+v%26)), v) }

// An object is the history of one key.
type object struct {
	versions []version // the oldest first
	// oldest is the position of the oldest version that anyone may still see. oldestFor raises it for a team.
	oldest    int
	oldestFor map[string]int
	foreign   bool // another program has added it
}

func (o *object) last() int       { return len(o.versions) - 1 }
func (o *object) latest() version { return o.versions[o.last()] }

// visibleTo returns the versions that a team may see.
func (o *object) visibleTo(team string) []version {
	return o.versions[max(o.oldest, o.oldestFor[team]):]
}

// A change is a write or delete that no flush has covered.
type change struct {
	team string
	dir  string // that its writer had opened
	key  string
}

type tag struct {
	name    string
	dir     string
	objects map[string]version
}

// A model is what the users were promised. Its keys and directories are relative to the bucket. A
// directory is empty or ends in a slash.
type model struct {
	objects     map[string]*object
	changes     []change
	tags        []tag
	lastVersion version
}

func (m *model) newVersion() version {
	m.lastVersion++
	return m.lastVersion
}

func (m *model) object(key string) *object {
	if m.objects[key] == nil {
		m.objects[key] = &object{versions: []version{absent}, oldestFor: map[string]int{}}
	}
	return m.objects[key]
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

func (m *model) write(c change, v version) {
	o := m.object(c.key)
	o.versions = append(o.versions, v)
	o.oldestFor[c.team] = o.last()
	m.changes = append(m.changes, c)
}

func (m *model) flush(dir string) {
	m.changes = slices.DeleteFunc(m.changes, func(c change) bool { return strings.HasPrefix(c.key, dir) })
	for _, o := range under(m.objects, dir) {
		if !o.foreign {
			o.oldest = o.last()
		}
	}
}

func (m *model) refresh(team, dir string) {
	for _, o := range under(m.objects, dir) {
		if o.foreign {
			o.oldestFor[team] = o.last()
		}
	}
}

// changedByOthers reports whether a writer of another team that overlapped dir has left changes.
func (m *model) changedByOthers(team, dir string) bool {
	return slices.ContainsFunc(m.changes, func(c change) bool { return c.team != team && objecturl.Overlap(c.dir, dir) })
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
