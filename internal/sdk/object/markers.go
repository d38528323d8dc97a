package object

import (
	"cmp"
	"maps"
	"path"
	"slices"
	"strings"
	"time"

	"github.com/kvd-io/kvd/internal/base/dirset"
)

// # Likely markers
//
// kvd has no record of the order of local files, or of objects that another program has written, and their times
// can mislead. For example, a tool that uploads a checkpoint by name stores .metadata before the shards. kvd
// therefore delays the files that are likely to be completion markers until after the rest of their directory's
// tree: first the newest file of each directory, and then the files with a well-known name. That adds at most two
// waves for each level of directories.

// MarkerNames are the names of the completion markers of common libraries.
var MarkerNames = []string{".metadata", "_SUCCESS", "commit_success.txt"}

// HasMarkerName reports whether a key has one of the MarkerNames.
func HasMarkerName(key string) bool { return slices.Contains(MarkerNames, path.Base(key)) }

// A Place is the position of a file in the order of its directory's tree.
type Place struct {
	Recorded bool // kvd has recorded the order of the file's write
	Delayed  bool // it has not, and the file is a likely marker

	rank  uint64 // in the order of writes, or zero for a local file
	delay int    // the number of waves by which the file follows those of its rank
}

// Compare orders two places.
func (p Place) Compare(other Place) int {
	return cmp.Or(cmp.Compare(p.rank, other.rank), cmp.Compare(p.delay, other.delay))
}

func later(a, b Place) Place { return slices.MaxFunc([]Place{a, b}, Place.Compare) }

// A PlacedFile is an argument of DelayLikelyMarkers.
type PlacedFile struct {
	Key        string
	ModTime    time.Time
	IgnoreTime bool // being the newest does not make the file a likely marker
	*Place
}

// DelayLikelyMarkers moves each likely marker that has no recorded order to after the rest of its directory's tree.
func DelayLikelyMarkers(files []PlacedFile) {
	byDir := map[string][]PlacedFile{}
	for _, f := range files {
		for _, dir := range dirset.Ancestors(f.Key) {
			if _, ok := byDir[dir]; !ok {
				byDir[dir] = nil
			}
		}
		dir := parentOf(f.Key)
		byDir[dir] = append(byDir[dir], f)
	}
	// A directory sorts before its subdirectories, so going backward visits those first.
	last := map[string]Place{} // of the files in a directory's tree that have been placed
	for _, dir := range slices.Backward(slices.Sorted(maps.Keys(byDir))) {
		for _, group := range groupByLikelihood(byDir[dir]) {
			rest, hasRest := last[dir]
			for _, f := range group {
				// A file is no likely marker for being the newest if its tree has nothing else that it could mark.
				f.Delayed = f.Delayed && (hasRest || HasMarkerName(f.Key))
				if f.Delayed && hasRest && f.Compare(rest) <= 0 {
					f.rank = rest.rank
					f.delay = rest.delay + 1
				}
				last[dir] = later(last[dir], *f.Place)
			}
		}
		if place, ok := last[dir]; ok {
			last[parentOf(dir)] = later(last[parentOf(dir)], place)
		}
	}
}

// groupByLikelihood divides the files of one directory into ordinary ones, the newest and those with a marker's
// name. It sets Delayed for the last two groups.
func groupByLikelihood(files []PlacedFile) (groups [3][]PlacedFile) {
	var newest time.Time
	for _, f := range files {
		if f.ModTime.After(newest) && !strings.HasSuffix(f.Key, "/") {
			newest = f.ModTime
		}
	}
	for _, f := range files {
		group := 0
		switch {
		case f.Recorded, strings.HasSuffix(f.Key, "/"):
		case HasMarkerName(f.Key):
			group = 2
		case f.ModTime.Equal(newest) && !f.IgnoreTime:
			group = 1
		}
		f.Delayed = group > 0
		groups[group] = append(groups[group], f)
	}
	return groups
}
