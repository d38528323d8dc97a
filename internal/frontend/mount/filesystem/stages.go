package filesystem

import (
	"context"

	"golang.org/x/sync/errgroup"

	"github.com/kvd-io/kvd/internal/api/kvd"
)

// renameStages divides the result of core.Client.ListInWriteOrder into stages. The files of a stage
// have no known order among them, so a rename handles them in parallel.
func renameStages(items []kvd.Item) (stages [][]kvd.Item) {
	start := 0
	for end := 1; end <= len(items); end++ {
		if end == len(items) || items[end].WriteOrder != items[start].WriteOrder {
			stages = append(stages, items[start:end])
			start = end
		}
	}
	return stages
}

// inParallel calls do for each item of a stage. After an error, it starts no further call, and returns
// that error once the others have ended.
func inParallel(stage []kvd.Item, do func(*kvd.Item) error) error {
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
