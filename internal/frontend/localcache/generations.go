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
// in the directory of last year's generation. That process is a guest, and keeps its data beside the directory's own.

// homeData is the subdirectory with the data of the directory's own generation. A guest adds its format to the name.
const homeData = "data"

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

// DataName returns the subdirectory in which this build keeps its data, if it serves the cache at path.
func DataName(path string) string {
	if strings.Contains(filepath.Base(path), "-"+generation+"-") {
		return homeData
	}
	return fmt.Sprintf("%s-%d", homeData, compat.DataDir.Max)
}

// HasOtherData reports whether the cache at path also has the data of another generation.
func HasOtherData(path string) bool {
	isOther := func(data string) bool { return filepath.Base(data) != DataName(path) }
	return slices.ContainsFunc(Entries(path, homeData), isOther)
}

type dataDir struct {
	path   string
	format uint32
}

// OtherGenerations returns the data directories whose tags belong in the cache of a service at path. They are those
// of this host that other generations use, as far as this build can read them. The newest format comes first.
func OtherGenerations(path, service string) []string {
	own := filepath.Join(path, DataName(path))
	var found []dataDir
	add := func(cache string, format uint32) {
		if !OnThisHost(cache) {
			return
		}
		for _, data := range Entries(cache, homeData) {
			d := dataDir{path: data, format: format}
			_, _ = fmt.Sscanf(filepath.Base(data), homeData+"-%d", &d.format) // only a guest's name has one
			isPeer := filepath.Base(data) == homeData && DataName(cache) == homeData && DataName(path) == homeData
			if data != own && !isPeer && d.format <= compat.DataDir.Max {
				found = append(found, d)
			}
		}
	}
	root := filepath.Dir(path)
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
