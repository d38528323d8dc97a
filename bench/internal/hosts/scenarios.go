package hosts

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"path/filepath"
	"slices"
	"time"

	"github.com/kvd-io/kvd/bench/internal/dataset"
	"github.com/kvd-io/kvd/bench/internal/harness"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/storage/piece"
)

type scenario struct {
	name, summary string
	// fill writes the bucket's files under a directory. If it is nil, the bucket is empty and writable.
	fill func(c config, dir string) error
	// size returns the bytes of the scenario's data.
	size func(config) int64
	// rateFactor, if set, multiplies the rates of all links.
	rateFactor int
	// clientHost leaves the last host without a node. That means nothing for the baselines, which skip the scenario.
	clientHost bool
	phases     []phase
}

type phase struct {
	name    string
	prepare []step // not timed
	run     []step
	verify  []step // not timed
	// transfers, if set, gives the traffic from which the floor of the phase follows.
	transfers func(hosts, size float64) []transfer
	// sameAs names, by system, an earlier phase that is the same work for it, because it lacks what makes
	// the difference.
	sameAs map[string]string
	// kvdRuns, if set, is how often kvd repeats work that it does too quickly to be timed.
	kvdRuns int
	// continues starts the phase's time with that of the previous phase.
	continues bool
	// local means that kvd needs next to no link for the work. A ratio would show only how slow the links
	// are, so the baselines skip the phase.
	local bool
}

type step func(*trial, context.Context) error

// The phases to which others refer.
const (
	firstEpoch = "First epoch"
	laterEpoch = "Later epoch"
	coldModel  = "Cold model"
	firstSave  = "First save"
)

func forBaselines(phase string) map[string]string {
	return map[string]string{systemS3: phase, systemRclone: phase}
}

// modelRateFactor shortens the loads of the model, which must be large for its chunks to spread evenly
// over the hosts. Large reads need little CPU time.
const modelRateFactor = 4

var scenarios = []scenario{
	{
		name:    "epochs",
		summary: "three shuffled epochs, the last of which begins as a host loses power",
		fill:    writeSamples,
		size:    samplesSize,
		phases: []phase{
			{name: firstEpoch, transfers: firstEpochTransfers, run: []step{(*trial).readEpoch}},
			{
				name:      laterEpoch,
				transfers: laterEpochTransfers,
				run:       []step{(*trial).readEpoch},
				sameAs:    map[string]string{systemS3: firstEpoch},
			},
			{name: "Epoch as a host dies", transfers: hostLossTransfers, run: []step{(*trial).killLast, (*trial).readEpoch}},
		},
	},
	{
		name:    "local-epochs",
		summary: "epochs in the order of kvd.torch.DataLoader(local=True), which only kvd can use",
		fill:    writeSamples,
		size:    samplesSize,
		phases: []phase{
			{
				name:      "First epoch with local=True",
				transfers: localEpochTransfers,
				prepare:   []step{(*trial).planLocalEpochs},
				run:       []step{(*trial).readEpoch},
				sameAs:    forBaselines(firstEpoch),
			},
			{
				name:    "Later epoch with local=True",
				run:     []step{(*trial).readEpoch},
				kvdRuns: localEpochs - 1,
				sameAs:  forBaselines(laterEpoch),
			},
		},
	},
	{
		name:       "cold-model",
		summary:    "every rank reads a file that only the bucket has, and then a new job reads it again",
		fill:       writeModel,
		size:       modelSize,
		rateFactor: modelRateFactor,
		phases: []phase{
			{name: coldModel, transfers: coldModelTransfers, run: []step{(*trial).loadModel}},
			{
				name:    "Model again",
				prepare: []step{(*trial).startRanks},
				run:     []step{(*trial).loadModel},
				local:   true,
			},
		},
	},
	{
		name:       "warm-model",
		summary:    "every rank reads that file after kvctl warm",
		fill:       writeModel,
		size:       modelSize,
		rateFactor: modelRateFactor,
		phases: []phase{{
			name:      "Warm model",
			transfers: warmModelTransfers,
			prepare:   []step{(*trial).warm},
			run:       []step{(*trial).loadModel},
			sameAs:    forBaselines(coldModel),
		}},
	},
	{
		name:    "checkpoint",
		summary: "each rank saves a file twice, the bucket gets it, and a new job reads it on the same host",
		size:    checkpointSize,
		phases: []phase{
			{
				name:      firstSave,
				transfers: saveTransfers,
				run:       []step{(*trial).save},
				verify:    []step{(*trial).raiseLimits, (*trial).flush, (*trial).verifyBucket},
			},
			{name: "Save", transfers: saveTransfers, run: []step{(*trial).save}, sameAs: forBaselines(firstSave)},
			{
				name:      "Save and flush",
				transfers: flushTransfers,
				run:       []step{(*trial).flush},
				verify:    []step{(*trial).verifyBucket, (*trial).verifyPairs},
				continues: true,
				sameAs:    forBaselines(firstSave),
			},
			{
				name:    "Restore",
				prepare: []step{(*trial).startRanks},
				run:     []step{(*trial).restore},
				local:   true,
			},
		},
	},
	{
		name:       "remote-save",
		summary:    "the ranks of a host that has no node save a whole checkpoint",
		size:       checkpointSize,
		rateFactor: modelRateFactor,
		clientHost: true,
		phases: []phase{{
			name:      "Save from a host without a node",
			transfers: remoteSaveTransfers,
			run:       []step{(*trial).saveFromLast},
			verify:    []step{(*trial).raiseLimits, (*trial).flush, (*trial).verifyBucket},
		}},
	},
}

func writeSamples(c config, dir string) error { return dataset.Write(dir, c.samples) }

func writeModel(c config, dir string) error { return c.model.Create(dir) }

func samplesSize(c config) int64 { return dataset.Size(c.samples) }

func modelSize(c config) int64 { return c.model.Size }

func checkpointSize(c config) int64 { return int64(c.hosts) * c.checkpointSize }

// readEpoch reads the next planned epoch. Without a plan, it shuffles the samples regardless of where
// they are.
func (t *trial) readEpoch(context.Context) error {
	ranks := t.ranks()
	if len(t.plans) == 0 {
		return dataset.ReadEpoch(ranks, t.rng.Perm(t.cfg.samples))
	}
	next := t.plans[0]
	t.plans = t.plans[1:]
	return ranks.DoEach(func(rank int) harness.Request { return dataset.ReadSamples{Samples: next[rank]} })
}

// killLast cuts the link first, so that the other hosts hear nothing, not even a reset.
func (t *trial) killLast(context.Context) error {
	h := t.hosts[len(t.hosts)-1]
	if err := errors.Join(h.peerLink.SetLink(false), h.SetLink(false)); err != nil {
		return err
	}
	h.stop()
	return nil
}

func (t *trial) warm(ctx context.Context) error { return t.system.warm(ctx) }

// loadModel reads the model on all ranks. A job without a cache would rather let one rank per host
// download it for the others, so that is what it is compared with. That rank uses as many requests as fill its link.
func (t *trial) loadModel(context.Context) error {
	ranks := t.ranks()
	read := dataset.ReadFile{File: t.cfg.model, Length: t.cfg.model.Size}
	if _, direct := t.system.(s3Hosts); direct {
		read.Parts = t.topology.streams()
		ranks = nil
		for _, h := range t.hosts {
			ranks = append(ranks, h.ranks[0])
		}
	}
	return ranks.DoAll(read)
}

func (t *trial) save(ctx context.Context) error { return t.saveFrom(ctx, t.ranks()) }

// saveFrom divides a new checkpoint among some ranks, and returns when it would survive the loss of a host.
func (t *trial) saveFrom(ctx context.Context, ranks harness.Workers) error {
	t.saves++
	files := make([]dataset.File, len(ranks))
	for rank := range files {
		files[rank].Key = fmt.Sprintf("step-%d-rank-%d.pt", t.saves, rank)
		files[rank].Size = checkpointSize(t.cfg) / int64(len(ranks))
	}
	t.checkpoint = files
	err := ranks.DoEach(func(rank int) harness.Request { return dataset.WriteFile{File: files[rank]} })
	if err != nil {
		return err
	}
	if t.system.replicates() {
		return nil
	}
	return t.flush(ctx)
}

// saveFromLast saves a checkpoint of the usual size with the ranks of the last host alone.
func (t *trial) saveFromLast(ctx context.Context) error {
	return t.saveFrom(ctx, t.hosts[len(t.hosts)-1].ranks)
}

// flush returns when the bucket has the checkpoint.
func (t *trial) flush(ctx context.Context) error {
	if err := t.system.flush(ctx); err != nil {
		return err
	}
	missing := func(f dataset.File) bool {
		obj, ok := t.contents.Get(f.Key)
		return !ok || obj.Size != f.Size
	}
	for slices.ContainsFunc(t.checkpoint, missing) {
		if !syncutil.Sleep(ctx, 5*time.Millisecond) {
			return fmt.Errorf("wait until the bucket has the checkpoint: %w", ctx.Err())
		}
	}
	return nil
}

func (t *trial) restore(context.Context) error {
	files := t.checkpoint
	ranks := t.ranks()
	return ranks.DoEach(func(rank int) harness.Request {
		return dataset.ReadFile{File: files[rank], Length: files[rank].Size}
	})
}

func (t *trial) verifyBucket(context.Context) error {
	for _, f := range t.checkpoint {
		if err := f.VerifyObject(t.contents, f.Key); err != nil {
			return err
		}
	}
	return nil
}

// verifyPairs checks that each host shares pieces with only one other, as it does unless a writer has
// taken a healthy partner for slow. With an odd number of hosts, some have two partners anyway.
func (t *trial) verifyPairs(context.Context) error {
	if len(t.hosts)%2 == 1 || !t.system.replicates() {
		return nil
	}
	holders := map[piece.ID]string{} // the names of the hosts
	for _, h := range t.hosts {
		paths, err := filepath.Glob(filepath.Join(piece.Dir(h.dataDir(), "*"), "*"))
		if err != nil {
			return err
		}
		for _, path := range paths {
			if f, ok := piece.ParseName(filepath.Base(path)); ok && f.Sealed() {
				holders[piece.ID{Blob: f.Blob, First: f.First}] += " " + h.name
			}
		}
	}
	pairs := slices.Compact(slices.Sorted(maps.Values(holders)))
	if len(pairs) != len(t.hosts)/2 {
		return fmt.Errorf("copies have left their pairs: the holders are %q", pairs)
	}
	return nil
}
