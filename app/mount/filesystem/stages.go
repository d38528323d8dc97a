package filesystem

import (
	"context"
	"iter"
	"slices"
	"strings"

	"golang.org/x/sync/errgroup"

	"github.com/kvd-io/kvd/client"
)

// The order of a directory's rename
//
// Programs that read the bucket take a file that was written late, such as a checkpoint's completion
// marker, as proof that the earlier ones exist. A rename therefore divides the files into stages,
// copies one stage after the other, and deletes the originals in the reverse order. The files of one
// stage are handled in parallel.
//
// If uploads run in the background, a stage costs the caller only two log entries, so each file has
// its own, and the bucket sees the complete order of the writes. On a write-through mount, a stage
// costs up to nine round trips to the bucket. There only the likely markers of each directory are
// ordered, each of which follows all older files below that directory. They are the newest file
// below it and, because a job may write more after its marker, the last few that are much smaller
// than an older one.

const (
	// markerRatio is how many times larger an older file must be for a file to count as small.
	markerRatio = 100
	// maxSmallMarkers is the number of small files below a directory that count as likely markers.
	maxSmallMarkers = 4
)

// renameStages divides items, which are all keys under the prefix dir from the oldest to the newest,
// into the stages in which a rename must copy them.
func (t tree) renameStages(dir string, items []client.Item) [][]client.Item {
	if !t.direct {
		return slices.Collect(slices.Chunk(items, 1))
	}
	return markerStages(dir, items)
}

// markerStages is like renameStages, but orders only the likely markers.
func markerStages(dir string, items []client.Item) (stages [][]client.Item) {
	type subtree struct {
		largest   int64
		newest    int   // an index of items
		small     []int // indexes of items
		nextStage int   // the first stage after those that its files have so far
	}
	subtrees := map[string]subtree{}
	for i, item := range items {
		for parent := range parentsOf(dir, item) {
			s := subtrees[parent]
			if item.Size*markerRatio < s.largest {
				s.small = append(s.small, i)
				s.small = s.small[max(len(s.small)-maxSmallMarkers, 0):]
			}
			s.largest = max(s.largest, item.Size)
			s.newest = i
			subtrees[parent] = s
		}
	}
	for i, item := range items {
		stage := 0
		for parent := range parentsOf(dir, item) {
			if s := subtrees[parent]; i == s.newest || slices.Contains(s.small, i) {
				stage = max(stage, s.nextStage)
			}
		}
		for parent := range parentsOf(dir, item) {
			s := subtrees[parent]
			s.nextStage = max(s.nextStage, stage+1)
			subtrees[parent] = s
		}
		if stage == len(stages) {
			stages = append(stages, nil)
		}
		stages[stage] = append(stages[stage], item)
	}
	return stages
}

// parentsOf yields the prefixes of the directories that contain a file, from dir downward. It yields
// none for a directory marker, which neither vouches for files nor needs vouching for.
func parentsOf(dir string, item client.Item) iter.Seq[string] {
	return func(yield func(string) bool) {
		key := string(item.Key)
		if strings.HasSuffix(key, "/") {
			return
		}
		for end := len(dir); end < len(key); end++ {
			if key[end-1] == '/' && !yield(key[:end]) {
				return
			}
		}
	}
}

// inParallel calls do for each item of a stage. After an error, it starts no further call, and returns
// that error once the others have ended.
func inParallel(stage []client.Item, do func(*client.Item) error) error {
	g, failed := errgroup.WithContext(context.Background())
	g.SetLimit(parallelRenames)
	for i := range stage {
		g.Go(func() error {
			if failed.Err() != nil {
				return nil
			}
			return do(&stage[i])
		})
	}
	return g.Wait()
}
