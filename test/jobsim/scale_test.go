package jobsim

import (
	"bytes"
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"log/slog"
	"maps"
	"math/rand/v2"
	"runtime/debug"
	"slices"
	"strings"
	"testing"
	"text/tabwriter"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"golang.org/x/sync/errgroup"

	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/server/servertest"
	"github.com/kvd-io/kvd/test/framework/faultfs"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

var largestJob = flag.Int("jobsim.hosts", 32, "the size of the largest job of TestLargeJobs")

const (
	largeJobServers = 3
	ranksPerHost    = 8
	batchSamples    = 16
	logLines        = 3

	largeNamespace = "job"
)

// A phase is a part of a large job. It lasts equally long at every size, so that periodic work is
// comparable.
type phase struct {
	name   string
	length time.Duration
	run    func(*largeJob, context.Context) error

	stopsHosts bool
}

var phases = []phase{
	{name: "start", length: 12 * time.Second, run: (*largeJob).start},
	{name: "epoch", length: 3 * time.Second, run: (*largeJob).readEpoch},
	{name: "append", length: 4 * time.Second, run: (*largeJob).appendToLogs},
	{name: "save", length: 5 * time.Second, run: (*largeJob).save},
	{name: "full drives", length: 12 * time.Second, run: (*largeJob).saveToFullDrives},
	{name: "replace", length: 10 * time.Second, run: (*largeJob).replaceHosts, stopsHosts: true},
	{name: "resume", length: 5 * time.Second, run: (*largeJob).resume},
}

// TestLargeJobs runs the same job at three sizes, and checks that its cost grows no faster than its
// hosts do. With -v, it prints the counts. "make test-scale" runs the sizes of docs/performance.md.
func TestLargeJobs(t *testing.T) {
	testutil.Slow(t)
	largest := *largestJob
	// Most of the heap is the clients' read buffers, several GiB that should not be allowed to double.
	defer debug.SetGCPercent(debug.SetGCPercent(40))
	samples := largest * ranksPerHost * batchSamples
	var costs []jobCost
	for _, hosts := range []int{largest / 4, largest / 2, largest} {
		costs = append(costs, runLargeJob(t, hosts, samples))
		require.False(t, t.Failed())
	}
	if testing.Verbose() {
		printCosts(t.Output(), costs)
	}
	small, large := costs[0], costs[2]
	for _, p := range phases {
		for _, name := range slices.Sorted(maps.Keys(large.phases[p.name])) {
			before, count := small.phases[p.name][name], large.phases[p.name][name]
			if limit := limitOf(p, name, before, large.hosts); count > limit {
				t.Errorf("%s: %s: %d with %d hosts, but %d with %d, which is more than %d",
					p.name, name, before, small.hosts, count, large.hosts, limit)
			}
		}
	}
}

// limitOf returns how high a count may be in a phase of a job on the given hosts, if it was before in
// a job a quarter as large.
func limitOf(p phase, name string, before, hosts int) int {
	const messageBytes = 200
	// Only these grow with the pairs of a client and a node. Each client asks for a tunnel to each of
	// its nodes that falls silent.
	switch {
	case name == readerConnections:
		return hosts * (hosts + largeJobServers)
	case name == sessionMessages, p.stopsHosts && name == "Tunnel: messages":
		return 8 * hosts * hosts
	case p.stopsHosts && name == "Tunnel: bytes":
		return 8 * hosts * hosts * messageBytes
	}
	// Linear growth is fourfold, and quadratic growth sixteenfold. Counts depend on the order of
	// goroutines, and one that is zero in a run may be a few requests per rank in the next.
	noise := 4 * hosts * ranksPerHost
	if strings.HasSuffix(name, "bytes") {
		noise *= messageBytes
	}
	return 6*before + noise
}

// A jobCost is the work that a job has caused.
type jobCost struct {
	hosts  int
	phases map[string]counts
}

func printCosts(out io.Writer, costs []jobCost) {
	w := tabwriter.NewWriter(out, 0, 0, 2, ' ', tabwriter.AlignRight)
	fmt.Fprint(w, "\thosts")
	for _, p := range phases {
		fmt.Fprintf(w, "\t%s", p.name)
	}
	fmt.Fprintln(w, "\tall\t")
	for _, name := range totals {
		for _, cost := range costs {
			fmt.Fprintf(w, "%s\t%d", name, cost.hosts)
			sum := 0
			for _, p := range phases {
				fmt.Fprintf(w, "\t%d", cost.phases[p.name][name])
				sum += cost.phases[p.name][name]
			}
			fmt.Fprintf(w, "\t%d\t\n", sum)
		}
	}
	_ = w.Flush()
}

// A largeJob has ranks on every host of a fleet. Those of one host share a client.
type largeJob struct {
	fleet   *fleet
	bucket  *bucket
	order   []int // of the dataset's samples in an epoch
	clients []*core.Client
	step    int // of the latest checkpoint
}

// runLargeJob runs a job on hosts of which the first have servers, and the others cache nodes.
func runLargeJob(t *testing.T, hosts, samples int) jobCost {
	sc := scenario{latency: 2 * time.Millisecond}
	for i := range hosts {
		spec := hostSpec{name: fmt.Sprint("host-", i), zone: "a", isServer: i < largeJobServers}
		sc.hostSpecs = append(sc.hostSpecs, spec)
	}
	cost := jobCost{hosts: hosts, phases: map[string]counts{}}
	servertest.Virtual(t, func(t *testing.T) {
		servertest.Network().BufferBytes = 8 << 10 // There are many thousands of connections.
		tl := newTimeline(t)
		ledger := newLedger(tl, sc)
		j := &largeJob{bucket: newBucket(sc, ledger), order: rand.Perm(samples)}
		for i := range samples {
			j.bucket.Put(objectOf(sampleKey(i)), []byte(sampleKey(i)))
		}
		j.fleet = newFleet(t, sc, j.bucket, ledger, tl)
		j.fleet.each(j.fleet.names, func(h *host) { h.cfg.Logger = slog.New(slog.DiscardHandler) })
		meter := newMeter(j.fleet)
		defer j.fleet.close()
		defer j.exit()
		for _, p := range phases {
			ctx, cancel := context.WithTimeout(t.Context(), p.length)
			err := p.run(j, ctx)
			tl.logf("%d hosts: %s ends", hosts, p.name)
			<-ctx.Done()
			cancel()
			require.NoError(t, err, "%d hosts: %s", hosts, p.name)
			cost.phases[p.name] = meter.take()
		}
		assert.True(t, j.fleet.awaitHealthy(), "%d hosts: %s", hosts, describeHealth(j.fleet.health()))
	})
	return cost
}

func objectOf(key string) string { return dataDir + "/" + largeNamespace + "/" + key }
func sampleKey(i int) string     { return fmt.Sprintf("samples/%06d", i) }
func rankLogKey(rank int) string { return fmt.Sprint("logs/", rank) }

func (j *largeJob) shardOf(rank int) (key string, data []byte) {
	key = shardKey("checkpoints", j.step, rank)
	return key, newContents(key, 2*inlineBytes)
}

func logLine(rank, line int) []byte { return fmt.Appendf(nil, "rank %d, line %d\n", rank, line) }

// atOnce calls f concurrently with the numbers below n, and waits for all calls as a barrier does.
func atOnce(n int, f func(int) error) error {
	var calls errgroup.Group
	for i := range n {
		calls.Go(func() error { return f(i) })
	}
	return calls.Wait()
}

func (j *largeJob) eachHost(f func(host int) error) error { return atOnce(len(j.clients), f) }

func (j *largeJob) eachRank(f func(c *core.Client, rank int) error) error {
	return atOnce(len(j.clients)*ranksPerHost, func(rank int) error { return f(j.clients[rank/ranksPerHost], rank) })
}

// startNodes starts the nodes of some hosts, one after another within a second.
func (j *largeJob) startNodes(hosts []string) {
	for _, host := range hosts {
		j.fleet.allowStart([]string{host})
		time.Sleep(time.Second / time.Duration(len(hosts)))
	}
}

func (j *largeJob) start(ctx context.Context) error {
	j.startNodes(j.fleet.names)
	time.Sleep(8 * time.Second) // Asking for the cluster's health instead would add to the counts.
	err := j.fleet.administer(func(ctx context.Context, a *admin.Client) error {
		url := "s3://" + storeName + "/" + objectOf("")
		_, err := a.CreateNamespace(ctx, admin.NamespaceSpec{Name: largeNamespace, Origin: url, Writable: true})
		return err
	})
	if err != nil {
		return err
	}
	return j.dial(ctx)
}

func (j *largeJob) dial(ctx context.Context) error {
	j.clients = make([]*core.Client, len(j.fleet.names))
	return j.eachHost(func(host int) (err error) {
		cfg := j.fleet.clientConfig(context.Background(), j.fleet.names[host], largeNamespace)
		j.clients[host], err = core.Dial(ctx, cfg)
		return err
	})
}

func (j *largeJob) exit() {
	for _, c := range j.clients {
		if c != nil {
			_ = c.Close() // Every write has been acknowledged.
		}
	}
	j.clients = nil
}

// readEpoch has the ranks read the shuffled dataset, each its own share.
func (j *largeJob) readEpoch(ctx context.Context) error {
	listings := make([]*core.Listing, len(j.clients))
	err := j.eachHost(func(host int) (err error) {
		listings[host], err = j.clients[host].Listing(ctx, []byte("samples/"))
		return err
	})
	if err != nil {
		return err
	}
	share := len(j.order) / (len(j.clients) * ranksPerHost)
	return j.eachRank(func(c *core.Client, rank int) error {
		for batch := range slices.Chunk(j.order[rank*share:][:share], batchSamples) {
			if err := readBatch(ctx, c, listings[rank/ranksPerHost], batch); err != nil {
				return err
			}
		}
		return nil
	})
}

func readBatch(ctx context.Context, c *core.Client, listing *core.Listing, samples []int) error {
	var positions []int64
	for _, sample := range samples {
		positions = append(positions, int64(sample))
	}
	items, err := listing.Items(ctx, positions)
	if err != nil {
		return err
	}
	for i, result := range c.GetMany(ctx, items, nil) {
		if result.Err != nil {
			return result.Err
		}
		if want := sampleKey(samples[i]); string(result.Value.Data) != want {
			return fmt.Errorf("%s contains %q", want, result.Value.Data)
		}
	}
	return nil
}

// appendToLogs has each rank append a line per second to a log of its own.
func (j *largeJob) appendToLogs(ctx context.Context) error {
	return j.eachRank(func(c *core.Client, rank int) error {
		for line := range logLines {
			if _, err := c.Append(ctx, []byte(rankLogKey(rank)), logLine(rank, line)); err != nil {
				return err
			}
			time.Sleep(time.Second)
		}
		return nil
	})
}

// save writes a checkpoint while the bucket is down for a second, and has every rank wait for the
// upload.
func (j *largeJob) save(ctx context.Context) error {
	time.AfterFunc(time.Second, j.bucket.inject(&bucketFault{problem: down, dirs: []string{dataDir}}))
	if err := j.writeCheckpoint(ctx); err != nil {
		return err
	}
	return j.eachRank(func(c *core.Client, rank int) error {
		if err := c.Flush(ctx, nil, nil); err != nil {
			return err
		}
		if key, data := j.shardOf(rank); !bytes.Equal(j.bucket.Contents(objectOf(key)), data) {
			return fmt.Errorf("the bucket lacks %s after a flush", key)
		}
		return nil
	})
}

func (j *largeJob) writeCheckpoint(ctx context.Context) error {
	j.step++
	err := j.eachRank(func(c *core.Client, rank int) error {
		key, data := j.shardOf(rank)
		_, err := c.Put(ctx, []byte(key), data)
		return err
	})
	if err != nil {
		return err
	}
	_, err = j.clients[0].Put(ctx, []byte(markerKey("checkpoints", j.step)), nil)
	return err
}

// saveToFullDrives saves a checkpoint for which no drive has room during the first three seconds.
func (j *largeJob) saveToFullDrives(ctx context.Context) error {
	setFault := func(fault faultfs.Fault) {
		j.fleet.each(j.fleet.names, func(h *host) { h.drive.Set(fault) })
	}
	setFault(faultfs.Full)
	time.AfterFunc(3*time.Second, func() { setFault(faultfs.None) })
	if err := j.writeCheckpoint(ctx); err != nil {
		return err
	}
	return j.clients[0].Flush(ctx, nil, nil)
}

// replaceHosts preempts a quarter of the hosts, and starts new ones. The job's other hosts keep
// their clients meanwhile.
func (j *largeJob) replaceHosts(ctx context.Context) error {
	hosts := j.fleet.names[len(j.fleet.names)*3/4:]
	j.fleet.keepStopped(hosts)
	var err error
	for _, c := range j.clients[len(j.clients)-len(hosts):] {
		err = errors.Join(err, c.Close())
	}
	j.fleet.terminate(ctx, hosts)
	removeAll(j.fleet.replaceDisks(hosts, noAssurance))
	j.startNodes(hosts)
	return errors.Join(err, ctx.Err())
}

// resume starts the job again. Each rank reads its part of the checkpoint and its log, and the next
// epoch follows.
func (j *largeJob) resume(ctx context.Context) error {
	j.exit()
	if err := j.dial(ctx); err != nil {
		return err
	}
	err := j.eachRank(func(c *core.Client, rank int) error {
		var log []byte
		for line := range logLines {
			log = append(log, logLine(rank, line)...)
		}
		key, data := j.shardOf(rank)
		return errors.Join(checkFile(ctx, c, key, data), checkFile(ctx, c, rankLogKey(rank), log))
	})
	if err != nil {
		return err
	}
	return j.readEpoch(ctx)
}

func checkFile(ctx context.Context, c *core.Client, key string, want []byte) error {
	value, err := c.Get(ctx, []byte(key))
	if err == nil && !bytes.Equal(value.Data, want) {
		return fmt.Errorf("%s has other contents than were written", key)
	}
	return err
}
