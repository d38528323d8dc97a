package main

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"math/rand/v2"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/jepsen/worker"
	"github.com/kvd-io/kvd/jepsen/workload"
	"github.com/kvd-io/kvd/test/framework/s3test"
)

// piecesWorkloads can run with --pieces.
var piecesWorkloads = []string{"large", "compose", "checkpoint"}

const (
	// pieceChunks gives the larger values of the default sizes a second piece.
	pieceChunks = 3

	// With --pieces, the origin refuses uploads for blockedTime, which spans a damage fault, and then
	// accepts them for unblockedTime, which spans the nodes' longest delay between attempts.
	blockedTime   = 12 * time.Second
	unblockedTime = 3 * time.Second

	// A writer that is to be killed runs doomedProcesses, and gets doomedStartTimeout to connect.
	doomedProcesses    = 3
	doomedStartTimeout = 10 * time.Second
)

// blockUploads keeps most values out of the origin until ctx is done, so that their pieces are all
// that the cluster has.
func (r *run) blockUploads(ctx context.Context) {
	block := func(blocked bool, d time.Duration) {
		for _, s := range r.origins {
			s.SetFaults(s3test.Faults{ReadOnly: blocked})
		}
		syncutil.Sleep(ctx, d)
	}
	for r.f.pieces && ctx.Err() == nil {
		block(true, blockedTime)
		block(false, unblockedTime)
	}
}

// killWriter implements nemesis.Runner.KillWriter with an extra worker, whose processes do not pause
// between operations.
func (r *run) killWriter(ctx context.Context, seed uint64, after time.Duration) (int, error) {
	starting, cancel := context.WithTimeout(ctx, doomedStartTimeout)
	defer cancel()
	like := r.clients[seed%uint64(len(r.clients))]
	spec := worker.ClientConfig{Name: "doomed-" + like.transport, Transport: like.transport}
	w, err := r.startWorker(starting, like.w.Name, []worker.ClientConfig{spec})
	if err != nil {
		return 0, err
	}
	var killed atomic.Bool
	var interrupted atomic.Int64
	var wg sync.WaitGroup
	for i := range uint64(doomedProcesses) {
		p := &process{r: r, client: clientRef{w, 0, spec.Name, spec.Transport}}
		p.state = workload.Process{ID: r.unusedProcessID(), Rng: rand.New(rand.NewPCG(seed, i))}
		wg.Go(func() {
			for !killed.Load() {
				op := p.do(r.load.Next(&p.state), true)
				if op.Kind.Writes() && strings.Contains(op.Err, worker.ErrExited.Error()) {
					interrupted.Add(1)
				}
			}
		})
	}
	syncutil.Sleep(ctx, after)
	killed.Store(true)
	w.Kill()
	wg.Wait()
	return int(interrupted.Load()), nil
}

// unusedProcessID returns the ID of a new process that writes. No other process can advance to it.
func (r *run) unusedProcessID() int {
	const maxUnknownOutcomes = 10000
	return int(r.ids.Add(1)) * maxUnknownOutcomes * r.f.concurrency
}

// countCopies returns the number of files of pieces on the members.
func (r *run) countCopies() (count uint64, err error) {
	for _, n := range r.env.InUse() {
		err := filepath.WalkDir(filepath.Join(n.DataDir, "pieces"), func(_ string, entry fs.DirEntry, err error) error {
			if errors.Is(err, fs.ErrNotExist) {
				return nil
			}
			if err == nil && !entry.IsDir() {
				count++
			}
			return err
		})
		if err != nil {
			return 0, fmt.Errorf("node %d: %w", n.ID, err)
		}
	}
	return count, nil
}

// metadataOf returns the user metadata of an object.
func metadataOf(obj s3test.Object) map[string]string {
	metadata := map[string]string{}
	for name := range obj.Header {
		if field, ok := strings.CutPrefix(strings.ToLower(name), "x-amz-meta-"); ok {
			metadata[field] = obj.Header.Get(name)
		}
	}
	return metadata
}
