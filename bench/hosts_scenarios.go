package main

import (
	"context"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/kvd-io/kvd/internal/syncutil"
	"github.com/kvd-io/kvd/internal/test/s3test"
)

// samplesPerStep is the number of samples that the ranks of a host request at once.
const samplesPerStep = 256

// A hostsScenario is a sequence of measurements on the same hosts.
type hostsScenario struct {
	name, summary string
	bucket        func(*hostsBench) (s3test.Bucket, error) // returns the initial contents
	// sameAs names, by system, a scenario that is the same work for it, because it lacks the cache that
	// makes the difference.
	sameAs map[string]string
	// onlyBucket saves time by running the scenario with only this link of the bucket, if that is selected.
	onlyBucket string
	// unlimited leaves the links without limits. Only kvd runs such a scenario, and only its costs are reported.
	unlimited bool
	// tar selects the dataset in tar files, which only kvd reads.
	tar      bool
	nodeArgs func(*hostsBench) []string // further flags of kvd's nodes; may be nil
	phases   []hostsPhase
}

// A hostsPhase is one measurement.
type hostsPhase struct {
	name    string
	prepare []step // not measured; the links have no limit before the first measurement
	run     []step
	// kvdRuns, if set, is how often kvd repeats work that it does too quickly to be timed. Its row covers all
	// runs, and its ratios compare their mean.
	kvdRuns int
	// continues adds the phase to the previous measurement instead of starting a new one.
	continues bool
	// local means that kvd needs next to no link for the work, so that its speed would show only the number
	// of CPUs. Its bytes are reported instead, and other systems end the scenario before the phase.
	local   bool
	minimum func(workSizes) minimum
	// floor is the same transfer without any system. It is timed on kvd's hosts, just before the phase.
	floor step
	costs func(usage, workSizes) []result // of kvd
}

type step func(*trial, context.Context) error

var hostsScenarios = []hostsScenario{
	{
		name:    "first-epoch",
		summary: "the ranks read a shuffled dataset that no cache has",
		bucket:  datasetBucket,
		phases: []hostsPhase{{
			name:    "first epoch",
			prepare: []step{(*trial).startAll},
			run:     []step{(*trial).readEpoch},
			minimum: workSizes.firstEpoch,
		}},
	},
	{
		name:    "later-epoch",
		summary: "they read it a second time, in another order",
		bucket:  datasetBucket,
		sameAs:  map[string]string{systemS3: "first-epoch"},
		phases: []hostsPhase{{
			name:    "later epoch",
			prepare: []step{(*trial).startAll, (*trial).readEpoch},
			run:     []step{(*trial).readEpoch},
			minimum: workSizes.laterEpoch,
			costs:   linkCosts,
		}},
	},
	{
		name:    "local-first",
		summary: "a first epoch with kvd.torch.DataLoader(local=True), which only kvd can use",
		bucket:  datasetBucket,
		sameAs:  map[string]string{systemS3: "first-epoch", systemRclone: "first-epoch"},
		phases: []hostsPhase{{
			name:    "first epoch with the local sampler",
			prepare: []step{(*trial).startAll, (*trial).planLocalEpoch},
			run:     []step{(*trial).readPlannedEpoch},
			minimum: workSizes.firstEpoch,
		}},
	},
	{
		name:    "local-epoch",
		summary: "later epochs with that loader",
		bucket:  datasetBucket,
		sameAs:  map[string]string{systemS3: "first-epoch", systemRclone: "later-epoch"},
		phases: []hostsPhase{{
			name:    "later epoch with the local sampler",
			prepare: []step{(*trial).startAll, (*trial).readEpoch, (*trial).planLocalEpoch},
			run:     []step{(*trial).readPlannedEpoch},
			kvdRuns: 40,
			minimum: workSizes.localEpoch,
		}},
	},
	{
		name:       "tar-epochs",
		summary:    "the epochs above with the samples in tar files",
		onlyBucket: "fast",
		tar:        true,
		bucket:     tarBucket,
		phases: []hostsPhase{
			{
				name:    "first epoch of tar files",
				prepare: []step{(*trial).startAll},
				run:     []step{(*trial).readEpoch},
				minimum: workSizes.firstEpoch,
				costs:   bucketCosts,
			},
			{
				name:    "later epoch of tar files",
				run:     []step{(*trial).readEpoch},
				minimum: workSizes.laterEpoch,
				costs:   shuffleCosts,
			},
			{
				name:    "later epoch of tar files with the local sampler",
				prepare: []step{(*trial).liftLimits, (*trial).planLocalEpoch},
				run:     []step{(*trial).readPlannedEpoch},
				local:   true,
				minimum: workSizes.localEpoch,
				costs:   localCosts,
			},
			{
				name:    "first epoch of tar files with the local sampler",
				prepare: []step{(*trial).evict},
				run:     []step{(*trial).readPlannedEpoch},
				minimum: workSizes.firstEpoch,
				costs:   localCosts,
			},
		},
	},
	{
		name:       "tar-windows",
		summary:    "two epochs in windows, of tar files that are four times as large as all memory and drives",
		onlyBucket: "fast",
		tar:        true,
		nodeArgs:   smallCache,
		bucket:     tarBucket,
		phases: []hostsPhase{
			{
				name:    "first epoch in windows",
				prepare: []step{(*trial).startAll},
				run:     []step{(*trial).readWindows},
				minimum: workSizes.firstEpoch,
				costs:   bucketCosts,
			},
			{
				name:    "later epoch in windows",
				run:     []step{(*trial).readWindows},
				minimum: workSizes.firstEpoch,
				costs:   bucketCosts,
			},
		},
	},
	{
		name:    "cold-model",
		summary: "every rank reads the same file, which no cache has",
		bucket:  modelBucket,
		phases: []hostsPhase{{
			name:    "cold model",
			prepare: []step{(*trial).startAll},
			run:     []step{(*trial).loadModel},
			minimum: workSizes.coldModel,
		}},
	},
	{
		name:    "cached-model",
		summary: "the same after kvctl warm; no host has read the file yet",
		bucket:  modelBucket,
		sameAs:  map[string]string{systemS3: "cold-model", systemRclone: "cold-model"},
		phases: []hostsPhase{{
			name:    "cached model",
			prepare: []step{(*trial).startAll, (*trial).warm},
			run:     []step{(*trial).loadModel},
			minimum: workSizes.cachedModel,
		}},
	},
	{
		name:    "reload-model",
		summary: "the same in a new job, after every host has read the file",
		bucket:  modelBucket,
		phases: []hostsPhase{{
			name:    "model again",
			prepare: []step{(*trial).startAll, (*trial).loadModel, (*trial).restartRanks},
			run:     []step{(*trial).loadModel},
			local:   true,
			minimum: workSizes.local,
			costs:   reloadCosts,
		}},
	},
	{
		name:    "checkpoint",
		summary: "each rank saves a file twice, the bucket gets it, and a new job reads it on the same host",
		bucket:  emptyBucket,
		phases: []hostsPhase{
			{
				name:    "first save",
				prepare: []step{(*trial).startAll},
				run:     []step{(*trial).save},
				minimum: workSizes.save,
				floor:   (*trial).sendToNeighbors,
				costs:   saveCosts,
			},
			{
				name:    "save",
				prepare: []step{(*trial).liftLimits, (*trial).flush},
				run:     []step{(*trial).save},
				minimum: workSizes.save,
				floor:   (*trial).sendToNeighbors,
				costs:   laterSaveCosts,
			},
			{
				name:      "save and flush",
				run:       []step{(*trial).flush},
				continues: true,
				minimum:   workSizes.upload,
			},
			{
				name:    "restore",
				prepare: []step{(*trial).verifyBucket, (*trial).restartRanks},
				local:   true,
				run:     []step{(*trial).restore},
				minimum: workSizes.local,
				costs:   restoreCosts,
			},
		},
	},
	{
		name:       "join",
		summary:    "a later epoch after the last host has joined with an empty cache",
		onlyBucket: "slow",
		bucket:     datasetBucket,
		sameAs:     map[string]string{systemS3: "first-epoch"},
		phases: []hostsPhase{{
			name:    "epoch after a host joins",
			prepare: []step{(*trial).startAllButLast, (*trial).readEpoch, (*trial).joinLast},
			run:     []step{(*trial).readEpoch},
			minimum: workSizes.afterJoin,
		}},
	},
	{
		name:       "death",
		summary:    "a later epoch that begins as the last host loses power",
		onlyBucket: "slow",
		bucket:     datasetBucket,
		phases: []hostsPhase{{
			name:    "epoch as a host dies",
			prepare: []step{(*trial).startAll, (*trial).readEpoch},
			run:     []step{(*trial).killLast, (*trial).readEpoch},
			minimum: workSizes.afterDeath,
		}},
	},
	{
		name:       "cpu-epoch",
		summary:    "the CPU time of later epochs and of plain TCP, without limits on the links",
		onlyBucket: "fast",
		unlimited:  true,
		bucket:     datasetBucket,
		phases: []hostsPhase{{
			name:    "CPU of later epochs",
			prepare: []step{(*trial).startAll, (*trial).readEpoch},
			run:     []step{(*trial).readEpoch},
			kvdRuns: 32,
			floor:   (*trial).streamToNeighbors,
			costs:   epochCPU,
		}},
	},
	{
		name:       "cpu-model",
		summary:    "the same for a model that each host has read before",
		onlyBucket: "fast",
		unlimited:  true,
		bucket:     modelBucket,
		phases: []hostsPhase{{
			name:    "CPU of local reads",
			prepare: []step{(*trial).startAll, (*trial).loadModel},
			run:     []step{(*trial).loadModel},
			kvdRuns: 12,
			costs:   modelCPU,
		}},
	},
	{
		name:       "cpu-save",
		summary:    "the same for checkpoints, until the bucket has them",
		onlyBucket: "fast",
		unlimited:  true,
		bucket:     emptyBucket,
		phases: []hostsPhase{{
			name:    "CPU of saves and flushes",
			prepare: []step{(*trial).startAll, (*trial).save, (*trial).flush},
			run:     []step{(*trial).save, (*trial).flush},
			kvdRuns: 8,
			costs:   saveCPU,
		}},
	},
}

// phasesOf returns the phases that a system runs.
func (s hostsScenario) phasesOf(system string) []hostsPhase {
	if system == systemKVD {
		return s.phases
	}
	if s.tar || s.unlimited {
		return nil
	}
	if i := slices.IndexFunc(s.phases, func(p hostsPhase) bool { return p.local }); i >= 0 {
		return s.phases[:i]
	}
	return s.phases
}

// bucketsOf returns those of the selected links of the bucket with which the scenario runs.
func (s hostsScenario) bucketsOf(selected []string) []string {
	if slices.Contains(selected, s.onlyBucket) {
		return []string{s.onlyBucket}
	}
	return selected
}

func emptyBucket(*hostsBench) (s3test.Bucket, error) { return new(s3test.Memory), nil }

func datasetBucket(o *hostsBench) (s3test.Bucket, error) {
	root := filepath.Join(o.benchRun.dir, "dataset")
	return s3test.Dir(root), o.dataset.write(root)
}

func modelBucket(o *hostsBench) (s3test.Bucket, error) {
	root := filepath.Join(o.benchRun.dir, "model")
	if err := os.MkdirAll(root, 0o700); err != nil {
		return nil, err
	}
	return s3test.Dir(root), o.model.write(root)
}

func (t *trial) readEpoch(context.Context) error { return t.readShares(t.shuffle()) }

// shuffle deals the dataset to the ranks, regardless of where the samples are.
func (t *trial) shuffle() [][]int { return split(t.rng.Perm(t.data.Files), len(t.ranks())) }

func (t *trial) readShares(shares [][]int) error {
	ranks := t.ranks()
	if t.readsTars() {
		return ranks.doEach(func(i int) task { return readTarSamples{shares[i]} })
	}
	return ranks.doEach(func(i int) task { return readSamples{shares[i]} })
}

func (t *trial) warm(ctx context.Context) error { return t.system.warm(ctx) }

// loadModel reads the model on all ranks. A job without a cache would rather let one rank per host
// download it for the others, so that is what it is compared with.
func (t *trial) loadModel(context.Context) error {
	ranks := t.ranks()
	if _, direct := t.system.(s3Hosts); direct {
		ranks = nil
		for _, h := range t.hosts {
			ranks = append(ranks, h.ranks[0])
		}
	}
	return ranks.doAll(readFile{File: t.bench.model, Length: t.bench.model.Size})
}

// checkpoint returns each rank's file of the latest checkpoint.
func (t *trial) checkpoint() []largeFile {
	files := make([]largeFile, t.bench.hosts*t.bench.ranks)
	for rank := range files {
		files[rank].Key = fmt.Sprintf("step-%d-rank-%d.pt", t.saves, rank)
		files[rank].Size = int64(t.bench.checkpointSize) / int64(t.bench.ranks)
	}
	return files
}

// save returns when the checkpoint would survive the loss of a host.
func (t *trial) save(ctx context.Context) error {
	t.saves++
	files := t.checkpoint()
	ranks := t.ranks()
	if err := ranks.doEach(func(rank int) task { return writeFile{files[rank]} }); err != nil {
		return err
	}
	if t.system.replicates() {
		return nil
	}
	return t.flush(ctx)
}

// sendToNeighbors has each host send as many bytes as its part of a checkpoint to the next, over plain TCP.
func (t *trial) sendToNeighbors(ctx context.Context) error {
	return t.toNeighbors(ctx, largeFile{Size: int64(t.bench.checkpointSize)}.writeTo)
}

// toNeighbors calls send on each host, with a TCP connection to the next.
func (t *trial) toNeighbors(ctx context.Context, send func(io.Writer) error) error {
	var g errgroup.Group
	for i, from := range t.hosts {
		to := t.hosts[(i+1)%len(t.hosts)]
		g.Go(func() error {
			l, err := to.Listen(to.Addr + ":0")
			if err != nil {
				return err
			}
			defer l.Close()
			out, err := from.Dial(ctx, l.Addr().String())
			if err != nil {
				return err
			}
			return transfer(out, l, send, discard)
		})
	}
	return g.Wait()
}

func saveCosts(u usage, s workSizes) []result {
	return []result{
		checkpointTraffic(u, s),
		cost("time", u.took.Seconds()/u.floor.Seconds(), "times that of sending it to a neighbor"),
	}
}

func laterSaveCosts(u usage, s workSizes) []result {
	first := cost("time of the first save", u.previous.Seconds()/u.took.Seconds(), "times that of this one")
	return append(saveCosts(u, s), first)
}

func linkCosts(u usage, _ workSizes) []result {
	return []result{cost("time", u.took.Seconds()/u.allowed.Seconds(), "times what the links allow")}
}

func reloadCosts(u usage, s workSizes) []result {
	return []result{cost("bytes between hosts", float64(u.betweenHosts())/s.model, "times the model's size")}
}

func restoreCosts(u usage, s workSizes) []result { return []result{checkpointTraffic(u, s)} }

func checkpointTraffic(u usage, s workSizes) result {
	return cost("bytes between hosts", float64(u.betweenHosts())/s.checkpoint, "times the checkpoint's size")
}

// flush returns when the bucket has the checkpoint.
func (t *trial) flush(ctx context.Context) error {
	if err := t.system.flush(ctx); err != nil {
		return err
	}
	missing := func(f largeFile) bool {
		obj, ok := t.contents.Get(f.Key)
		return !ok || obj.Size != f.Size
	}
	for files := t.checkpoint(); slices.ContainsFunc(files, missing); {
		if !syncutil.Sleep(ctx, 5*time.Millisecond) {
			return fmt.Errorf("wait until the bucket has the checkpoint: %w", ctx.Err())
		}
	}
	return nil
}

func (t *trial) verifyBucket(context.Context) error {
	for _, f := range t.checkpoint() {
		obj, _ := t.contents.Get(f.Key) // flush has seen it
		if err := obj.WriteRange(&fileVerifier{file: f}, 0, f.Size); err != nil {
			return fmt.Errorf("verify %s in the bucket: %w", f.Key, err)
		}
	}
	return nil
}

func (t *trial) restore(context.Context) error {
	files := t.checkpoint()
	ranks := t.ranks()
	return ranks.doEach(func(rank int) task { return readFile{File: files[rank], Length: files[rank].Size} })
}

// A minimum holds the bytes that an ideal cache, spread evenly over the hosts, must move if the bucket
// is to send as little as possible.
type minimum struct {
	betweenHosts float64
	bucket       float64
	busiestHost  float64 // in one direction
}

func (m minimum) times(runs int) minimum {
	n := float64(runs)
	return minimum{betweenHosts: n * m.betweenHosts, bucket: n * m.bucket, busiestHost: n * m.busiestHost}
}

// workSizes holds the number of hosts and of all ranks, and the total bytes of each kind of data.
type workSizes struct{ hosts, ranks, dataset, model, checkpoint float64 }

func (o *hostsBench) sizes(data *dataset) workSizes {
	s := workSizes{hosts: float64(o.hosts), ranks: float64(o.hosts * o.ranks), model: float64(o.modelSize)}
	s.checkpoint = s.hosts * float64(o.checkpointSize)
	for i := range data.Files {
		s.dataset += float64(data.size(i))
	}
	return s
}

// remote returns the part of some bytes that a host does not have if they are spread over n hosts.
func remote(bytes, n float64) float64 { return bytes * (n - 1) / n }

func (workSizes) local() minimum { return minimum{} }

func (s workSizes) firstEpoch() minimum {
	return minimum{bucket: s.dataset, busiestHost: s.dataset / s.hosts}
}

func (s workSizes) laterEpoch() minimum {
	moved := remote(s.dataset, s.hosts)
	return minimum{betweenHosts: moved, busiestHost: moved / s.hosts}
}

func (s workSizes) afterJoin() minimum {
	return minimum{betweenHosts: remote(s.dataset, s.hosts), busiestHost: s.dataset / s.hosts}
}

func (s workSizes) afterDeath() minimum {
	survivors := s.hosts - 1
	lost := s.dataset / s.hosts
	moved := remote(s.dataset-lost, survivors)
	return minimum{betweenHosts: moved, bucket: lost, busiestHost: (moved + lost) / survivors}
}

func (s workSizes) coldModel() minimum {
	return minimum{betweenHosts: (s.hosts - 1) * s.model, bucket: s.model, busiestHost: s.model}
}

func (s workSizes) cachedModel() minimum {
	return minimum{betweenHosts: (s.hosts - 1) * s.model, busiestHost: remote(s.model, s.hosts)}
}

func (s workSizes) save() minimum {
	return minimum{betweenHosts: s.checkpoint, busiestHost: s.checkpoint / s.hosts}
}

func (s workSizes) upload() minimum {
	return minimum{bucket: s.checkpoint, busiestHost: s.checkpoint / s.hosts}
}
