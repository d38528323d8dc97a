package writeback

import (
	"context"
	"errors"
	"log/slog"
	"strings"

	"golang.org/x/sync/errgroup"

	"github.com/kvd-io/kvd/storage/origin"
)

// statConcurrency is the number of objects that findHidden looks up in the origin at a time.
const statConcurrency = 64

// An obsoleteRecord describes the cluster's record of a key that it has uploaded, when a newer
// listing of the origin has made the record a candidate for deletion. The fields uploaded and
// listed are the versions of the origin's object according to the record and to the listing. Either
// is empty if there is no object.
type obsoleteRecord struct {
	name     string
	version  uint64 // the version of the record
	uploaded string
	listed   string
}

// A statFunc looks up an object, like origin.Origin.Stat.
type statFunc func(ctx context.Context, key string) (origin.Object, error)

// findHidden reports for each record whether the origin still has the uploaded object although its
// listing omits it. MinIO, for example, does not list a/b if a is also an object. The caller must
// keep such a record, or readers would rely on the listing and no longer find an acknowledged
// write.
func findHidden(ctx context.Context, stat statFunc, log *slog.Logger, records []obsoleteRecord) ([]bool, error) {
	hidden := make([]bool, len(records))
	g, ctx := errgroup.WithContext(ctx)
	g.SetLimit(statConcurrency)
	for i, r := range records {
		// kvd's listings never include directory markers (objects whose names end in a slash), so
		// the absence of one is expected.
		isMarker := strings.HasSuffix(r.name, "/")
		if r.listed != "" || r.uploaded == "" || isMarker {
			continue
		}
		g.Go(func() error {
			obj, err := stat(ctx, r.name)
			if errors.Is(err, origin.ErrNotFound) || errors.Is(err, origin.ErrInvalidKey) {
				return nil
			}
			if err != nil {
				return err
			}
			hidden[i] = obj.Version == r.uploaded
			if hidden[i] {
				log.Warn("the origin has an uploaded object but does not list it, so revisions and other clusters "+
					"miss it; if a parent directory of the key is also an object, rename that object", "key", r.name)
			}
			return nil
		})
	}
	return hidden, g.Wait()
}
