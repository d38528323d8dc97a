package server

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/dustin/go-humanize"
	"github.com/dustin/go-humanize/english"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/objecturl"
	"github.com/kvd-io/kvd/server/internal/cluster/datadir"
)

// These errors say that a node has stopped, but that an origin may lack acknowledged writes.
var (
	// ErrNotUploaded means that the writes may depend on this node's disks.
	ErrNotUploaded = errors.New("keep the data directories, and start the nodes again to upload or copy out these writes")
	// ErrLossPending means that they may have been lost earlier.
	ErrLossPending = errors.New("nodes stop with status 5 until the loss is acknowledged")
)

// flushLogInterval is the time between the messages of a shutdown that waits for an origin.
const flushLogInterval = 5 * time.Second

// Shutdown is what a node does on SIGTERM: [Node.Flush], which ctx can cut short, and then
// [Node.Leave] and [Node.Stop] within [Config.StopTimeout]. If it returns nil, the node's disks are
// no longer needed. Otherwise the error may wrap [ErrNotUploaded] or [ErrLossPending].
func (n *Node) Shutdown(ctx context.Context) error {
	var logged time.Time
	left := n.Flush(ctx, func(b *kvdv1.Backlog) {
		if time.Since(logged) >= flushLogInterval {
			logged = time.Now()
			n.log.Info("waiting for the origin before shutdown",
				"namespace", b.GetNamespace(), "changes", b.GetChanges(), "bytes", b.GetBytes())
		}
	})
	stop, cancel := context.WithTimeout(context.WithoutCancel(ctx), n.cfg.StopTimeout)
	defer cancel()
	if !errors.Is(notUploaded(left), ErrNotUploaded) {
		left = append(left, n.Leave(stop)...)
	}
	return errors.Join(n.Stop(stop), notUploaded(left))
}

// CheckDisposable stands in for [Node.Shutdown] if a node is told to stop while it is not serving,
// and so cannot ask the cluster what depends on it. It returns an error that wraps [ErrNotUploaded]
// unless the node's disks cannot have writes that an origin lacks.
func CheckDisposable(cfg Config) error {
	if len(cfg.Stores) == 0 || !datadir.HasData(cfg.DataDir) {
		return nil
	}
	return fmt.Errorf("the node was not serving, so its disks may have writes that are not uploaded; %w", ErrNotUploaded)
}

// notUploaded returns an ErrNotUploaded that describes the backlogs, or nil if there are none. A
// possible loss is an ErrLossPending, because keeping the data does not remedy it.
func notUploaded(left []*kvdv1.Backlog) error {
	var errs []error
	var lines strings.Builder
	for _, b := range left {
		if loss := b.GetLoss(); loss != nil {
			errs = append(errs, fmt.Errorf("%s; %w", loss.GetMessage(), ErrLossPending))
			if b.GetChanges() == 0 && b.GetError() == nil {
				continue
			}
		}
		amount := "an unknown number of changes"
		if b.GetChanges() > 0 {
			changes := english.Plural(int(b.GetChanges()), "change", "")
			amount = fmt.Sprintf("%s (%s)", changes, humanize.IBytes(uint64(b.GetBytes())))
		}
		cause := cmp.Or(b.GetError().GetMessage(), "the upload was interrupted, or made no progress for --flush-timeout")
		fmt.Fprintf(&lines, "not uploaded: %s of %s: %s\n", amount, objecturl.Describe(b.GetNamespace()), cause)
	}
	if lines.Len() > 0 {
		errs = append(errs, fmt.Errorf("%s%w", &lines, ErrNotUploaded))
	}
	return errors.Join(errs...)
}
