//go:build linux

package agent

import (
	"github.com/kvd-io/kvd/internal/base/gencache"
	"github.com/kvd-io/kvd/internal/sdk/core"
)

// maxWriteGroups bounds the groups that a backend remembers. Forgetting one only divides its wave.
const maxWriteGroups = 1024

// writeGroups has the groups of recent bulk operations. The writes of such an operation arrive on several
// connections, so the Python client names their group with a random string.
type writeGroups struct {
	byName *gencache.Cache[string, *core.WriteGroup]
}

func newWriteGroups() writeGroups {
	return writeGroups{gencache.New[string, *core.WriteGroup](maxWriteGroups, nil)}
}

// get returns the group of a name, which it creates if necessary.
func (g writeGroups) get(name string) *core.WriteGroup {
	group := core.NewWriteGroup()
	g.byName.PutUnless(name, group, func(existing *core.WriteGroup) bool {
		group = existing
		return true
	})
	return group
}
