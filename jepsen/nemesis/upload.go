package nemesis

import (
	"cmp"
	"context"
	"fmt"

	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/jepsen/history"
	"github.com/kvd-io/kvd/test/framework/s3test"
)

// uploadFaults gives the variants of each fault in the uploads to a writable origin.
var uploadFaults = map[string][]s3test.Faults{
	UploadFail: {
		{Failure: s3test.Stall}, {Failure: s3test.Unavailable}, {Failure: s3test.Reset, Every: 5},
		{Failure: s3test.Internal, Every: 5}, {Failure: s3test.Malformed, Every: 5},
	},
	UploadRefuse: {{ReadOnly: true}, {Full: true}},
	UploadLost:   {{Failure: s3test.LostResponse, Every: 5}},
	UploadLate:   {{Failure: s3test.Late, Every: 5}},
}

// upload breaks a writable origin for all nodes, since any of them may be uploading.
func (r *Runner) upload(ctx context.Context, e Event, f *history.Fault) error {
	variants := uploadFaults[e.Kind]
	faults := variants[e.Seed%uint64(len(variants))]
	set := func(faults s3test.Faults) {
		for _, s := range r.Origins {
			s.SetFaults(faults)
		}
	}
	failed := func() (total int64) {
		for _, s := range r.Origins {
			total += s.Counts().Failed
		}
		return total
	}
	before := failed()
	set(faults)
	syncutil.Sleep(ctx, e.For)
	r.until(ctx, func() bool { return failed() > before }) // the uploads may be waiting for a lost request to expire
	set(s3test.Faults{})
	struck := failed() - before
	f.Nodes = nil
	f.Detail += fmt.Sprintf("%s struck %d requests", cmp.Or(string(faults.Failure), "a refusal"), struck)
	f.Seen = struck > 0
	return nil
}

func (r *Runner) killWriter(ctx context.Context, e Event, f *history.Fault) error {
	interrupted, err := r.KillWriter(ctx, e.Seed, e.For)
	f.Nodes = nil
	f.Detail = fmt.Sprintf("%d writes were in flight", interrupted)
	f.Seen = interrupted > 0
	return err
}
