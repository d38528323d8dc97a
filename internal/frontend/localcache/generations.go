package localcache

import (
	"cmp"
	"fmt"
	"path/filepath"
	"slices"
	"strings"

	"github.com/kvd-io/kvd/internal/base/compat"
	"github.com/kvd-io/kvd/storage/layout"
)

// Installations of several builds can be in use on a host, such as one in each Python environment. Builds share a
// cache only if each can serve the clients of the other and open its data. Such builds form a generation, which
// is part of the name of the cache's directory:
//
//	cache-SERVICE-FORMAT.PROTOCOL.LAYOUT-NUMBER
//
// A node migrates the data that it opens, after which an older build cannot read it. So a process never opens the
// data of another generation. It takes over the tags from a copy instead, as described in package node.
//
// A client starts whichever kvd it finds. For example, a Go program that was built last year may start today's kvd
// in the directory of last year's generation. That process refuses to serve it.

// DataName is the subdirectory of a cache with its node's data. kvd 0.3 also served the directories of other
// generations, and added its format to this name there.
const DataName = "data"

// generation names the formats of this build's caches.
var generation = fmt.Sprintf("%d.%d.%d", compat.DataDir.Max, compat.Protocol.Min, layout.Version)

// hashedGenerations are the released generations whose directories have only a hash of their versions as a name.
var hashedGenerations = []struct {
	protocol, layout string
	format           uint32
}{
	{protocol: "29", layout: "5", format: 15},
	{protocol: "28", layout: "5", format: 14},
	{protocol: "27", layout: "5", format: 13},
	{protocol: "26", layout: "5", format: 12},
}

// servicePrefix starts the names of the caches of a [Store.Service], except in hashedGenerations.
func servicePrefix(service string) string { return CachePrefix + ShortName(service) + "-" }

func isOwnGeneration(cache string) bool {
	return strings.Contains(filepath.Base(cache), "-"+generation+"-")
}

// CheckGeneration returns an error unless this build may serve the cache at path.
func CheckGeneration(path string) error {
	if isOwnGeneration(path) {
		return nil
	}
	return fmt.Errorf("%w: this program was built with another version than the kvd that it has found; "+
		"upgrade the older one, or put the program's own version of kvd beside it", compat.ErrVersion)
}

type dataDir struct {
	path   string
	format uint32
}

// OtherGenerations returns the data directories whose tags belong in this build's caches of a service. They are
// those in root that other generations use on this host, as far as this build can read them. The newest format comes
// first.
func OtherGenerations(root, service string) []string {
	var found []dataDir
	add := func(cache string, format uint32) {
		if isOwnGeneration(cache) || !OnThisHost(cache) {
			return
		}
		for _, data := range Entries(cache, DataName) {
			d := dataDir{path: data, format: format}
			_, _ = fmt.Sscanf(filepath.Base(data), DataName+"-%d", &d.format) // most names have none
			if d.format <= compat.DataDir.Max {
				found = append(found, d)
			}
		}
	}
	prefix := servicePrefix(service)
	for _, cache := range Entries(root, prefix) {
		var format uint32
		if _, err := fmt.Sscanf(filepath.Base(cache), prefix+"%d.", &format); err == nil {
			add(cache, format)
		}
	}
	for _, g := range hashedGenerations {
		for _, cache := range Entries(root, CachePrefix+ShortName(service, g.layout, g.protocol)+"-") {
			add(cache, g.format)
		}
	}
	slices.SortStableFunc(found, func(a, b dataDir) int { return cmp.Compare(b.format, a.format) })
	var paths []string
	for _, d := range found {
		paths = append(paths, d.path)
	}
	return paths
}
