package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/jedib0t/go-pretty/v6/table"
	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/internal/test/netns"
)

const maxHosts = 200 // they share a /24 with the bucket

// The bucket's link has a quarter of the rate of all hosts together, or all of it.
var (
	bucketLinks   = []string{"slow", "fast"}
	bucketDivisor = map[string]int{"slow": 4, "fast": 1}
)

// hostsBench measures jobs on several hosts whose links, rather than the CPUs, are the limit.
type hostsBench struct {
	nodeFlags
	scenarios, systems, buckets []string
	hosts, ranks, rate, shards  int
	samples, tarSamples         int // per host
	modelSize, checkpointSize   byteSize
	python                      string

	*benchRun
	rclone  string // path of the program
	dataset *dataset
	tars    *dataset // the one in tar files
	model   largeFile
	trials  map[trialKey][]usage // those that succeeded, with one usage per phase
}

// A trialKey names one run of a scenario.
type trialKey struct{ scenario, bucket, system string }

func (k trialKey) String() string {
	return fmt.Sprintf("%s, %s bucket, %s", k.scenario, k.bucket, k.system)
}

func newHosts() *cobra.Command {
	o := &hostsBench{modelSize: 48 * mib, checkpointSize: 24 * mib}
	var names []string
	var list strings.Builder
	for _, s := range hostsScenarios {
		names = append(names, s.name)
		fmt.Fprintf(&list, "  %-13s %s\n", s.name, s.summary)
	}
	cmd := &cobra.Command{
		Use:   "hosts",
		Short: "Measure jobs on several hosts with limited links, against direct S3 and rclone mount",
		Long: `Each host is a set of Linux namespaces with a node, some ranks and a limited link. A rank reads its
own host's node over shared memory and the others over TCP. The bucket has its own link, and delays
each request by 30 ms. Every scenario starts with new hosts:

` + list.String() + `
Needs root, ip and tc. rclone needs FUSE, and is taken from PATH or installed from conda-forge.`,
		Example: `  go run ./bench hosts
  go run ./bench hosts --scenarios cached-model --systems kvd --buckets slow --hosts 16 --rate 16`,
		Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			if err := o.validate(names); err != nil {
				return err
			}
			return o.run(cmd, o.settings(), o.measure)
		},
	}
	fs := cmd.Flags()
	fs.StringSliceVar(&o.scenarios, "scenarios", names, "scenarios to run")
	fs.StringSliceVar(&o.systems, "systems", hostsSystems, "systems to measure")
	fs.StringSliceVar(&o.buckets, "buckets", bucketLinks,
		"links of the bucket: slow has a quarter of the rate of all hosts together, and fast all of it")
	fs.IntVar(&o.hosts, "hosts", 4, "number of hosts")
	fs.IntVar(&o.ranks, "ranks", 4, "number of client processes per host")
	fs.IntVar(&o.rate, "rate", 64, "rate of each host's link in Mbit/s, in each direction")
	fs.IntVar(&o.samples, "samples", samplesPerStep, "number of samples per host, of 55-165 KiB each")
	fs.IntVar(&o.tarSamples, "tar-samples", 8*samplesPerStep, "number of samples per host in tar files")
	fs.Var(&o.modelSize, "model", "size of the model")
	fs.Var(&o.checkpointSize, "checkpoint", "size of each host's part of the checkpoint")
	fs.IntVar(&o.shards, "shards", 16, "number of shards")
	fs.StringVar(&o.python, "python", "python/.venv/bin/python",
		"interpreter with the packages kvd and torch, for the local sampler")
	o.define(cmd)
	return cmd
}

func (o *hostsBench) validate(scenarios []string) error {
	switch {
	case o.hosts < 4 || o.hosts > maxHosts:
		return fmt.Errorf("--hosts %d: want 4 to %d, so that three remain without one", o.hosts, maxHosts)
	case min(o.ranks, o.rate, o.samples, o.tarSamples, o.shards) < 1:
		return errors.New("--ranks, --rate, --samples, --tar-samples and --shards must be positive")
	case len(o.buckets) == 0:
		return errors.New("--buckets must name a link")
	case min(o.modelSize, o.checkpointSize) < mib:
		return errors.New("--model and --checkpoint must be at least 1MiB")
	}
	return cmp.Or(checkScenarios(o.scenarios, scenarios),
		checkChoices("--systems", o.systems, hostsSystems),
		checkChoices("--buckets", o.buckets, bucketLinks))
}

// linkRates holds the rates of each host's link and of the bucket's, in Mbit/s.
type linkRates struct{ host, bucket int }

// rates returns the rates in a scenario with one of bucketLinks.
func (o *hostsBench) rates(s hostsScenario, bucket string) linkRates {
	host := o.rate
	if s.tar {
		host *= tarRateFactor
	}
	return linkRates{host: host, bucket: o.hosts * host / bucketDivisor[bucket]}
}

// batchSize returns the number of samples that a rank requests at once.
func (o *hostsBench) batchSize() int { return max(samplesPerStep/o.ranks, 1) }

func (o *hostsBench) settings() map[string]string {
	settings := map[string]string{
		"hosts":                   fmt.Sprint(o.hosts),
		"ranks per host":          fmt.Sprint(o.ranks),
		"host link":               fmt.Sprint(o.rate, " Mbit/s"),
		"host link for tar files": fmt.Sprint(o.rate*tarRateFactor, " Mbit/s"),
		"samples":                 fmt.Sprint(o.samples * o.hosts),
		"samples in tar files":    fmt.Sprint(o.tarSamples * o.hosts),
		"model":                   o.modelSize.String(),
		"checkpoint per host":     o.checkpointSize.String(),
		"shards":                  fmt.Sprint(o.shards),
	}
	if name, err := os.ReadFile("/proc/sys/net/ipv4/tcp_congestion_control"); err == nil {
		settings["congestion control"] = strings.TrimSpace(string(name))
	}
	for _, link := range o.buckets {
		settings[link+" bucket"] = fmt.Sprint(o.rates(hostsScenario{}, link).bucket, " Mbit/s")
	}
	return settings
}

func (o *hostsBench) measure(ctx context.Context, r *benchRun) (err error) {
	o.benchRun = r
	o.trials = map[trialKey][]usage{}
	o.model = largeFile{Key: "model.safetensors", Size: int64(o.modelSize)}
	o.dataset = &dataset{
		Name:    "train",
		Files:   o.samples * o.hosts,
		MinSize: minSampleBytes,
		MaxSize: maxSampleBytes,
		Seed:    o.seed,
	}
	o.dataset.init()
	o.tars = new(*o.dataset)
	o.tars.Files = o.tarSamples * o.hosts
	r.report.Columns = hostsColumns
	if err := o.findPrograms(ctx); err != nil {
		return err
	}
	for _, s := range hostsScenarios {
		if !slices.Contains(o.scenarios, s.name) {
			continue
		}
		for _, bucket := range s.bucketsOf(o.buckets) {
			for _, system := range o.systems {
				if len(s.phasesOf(system)) == 0 {
					continue
				}
				key := trialKey{s.name, bucket, system}
				o.recordFailure(key.String(), o.ensureTrial(ctx, s, key))
				if ctx.Err() != nil {
					return ctx.Err()
				}
			}
		}
		o.reportScenario(s)
	}
	return nil
}

func (o *hostsBench) datasetOf(s hostsScenario) *dataset {
	if s.tar {
		return o.tars
	}
	return o.dataset
}

func (o *hostsBench) findPrograms(ctx context.Context) (err error) {
	if strings.Contains(o.python, "/") { // the hosts have other working directories
		if o.python, err = filepath.Abs(o.python); err != nil {
			return err
		}
	}
	if slices.Contains(o.systems, systemKVD) {
		if o.binary, err = kvdBinary(ctx, o.binary, o.benchRun.dir); err != nil {
			return err
		}
	}
	if slices.Contains(o.systems, systemRclone) {
		if o.rclone, err = installServer(ctx, "conda-bin.sh", "rclone", "rclone"); err != nil {
			return err
		}
		o.report.Settings["rclone"] = versionOf(o.rclone, "version")
	}
	return nil
}

// ensureTrial runs a trial, unless an earlier one did the same work.
func (o *hostsBench) ensureTrial(ctx context.Context, s hostsScenario, key trialKey) error {
	if same, ok := o.trials[trialKey{s.sameAs[key.system], key.bucket, key.system}]; ok {
		o.trials[key] = same
		return nil
	}
	usedBucket := func(u usage) bool { return u.requests > 0 }
	if other, ok := o.trials[trialKey{s.name, o.buckets[0], key.system}]; ok && !slices.ContainsFunc(other, usedBucket) {
		o.trials[key] = other
		return nil
	}
	o.logf("running %s", key)
	dir := filepath.Join(o.benchRun.dir, strings.Join([]string{key.scenario, key.bucket, key.system}, "-"))
	if !o.keep {
		defer os.RemoveAll(dir)
	}
	usages, err := runTrial(ctx, o, s, key, dir)
	if err == nil {
		o.trials[key] = usages
	}
	return err
}

var hostsColumns = []string{
	"work", "bucket", "system",
	"seconds", "links allow", "ratio",
	"MiB between hosts", "minimum", "ratio",
	"MiB of the bucket", "minimum", "requests",
	"MiB dropped", "busiest link %", "elections", "cache CPU s", "ranks' CPU s", "idle CPU %", "limit",
}

// baselineNames are the names by which results refer to the systems other than kvd.
var baselineNames = map[string]string{systemS3: "direct S3", systemRclone: "rclone mount"}

func (o *hostsBench) reportScenario(s hostsScenario) {
	for i := range s.phases {
		for _, bucket := range s.bucketsOf(o.buckets) {
			if s.unlimited {
				o.reportCosts(s, i, bucket, s.phases[i].name)
			} else {
				o.reportPhase(s, i, bucket)
			}
		}
	}
}

// reportPhase adds the rows and results of a scenario's ith phase.
func (o *hostsBench) reportPhase(s hostsScenario, i int, bucket string) {
	p := s.phases[i]
	name := fmt.Sprintf("%s, %s bucket", p.name, bucket)
	rates := o.rates(s, bucket)
	kvd := o.trials[trialKey{s.name, bucket, systemKVD}]
	for _, system := range o.systems {
		usages := o.trials[trialKey{s.name, bucket, system}]
		if i >= len(usages) {
			continue
		}
		u := &usages[i]
		least := p.minimum(o.sizes(o.datasetOf(s))).times(u.runs)
		u.allowed = max(transferTime(least.busiestHost, rates.host), transferTime(least.bucket, rates.bucket))
		o.addRow(p, least, rates, bucket, system, *u)
		o.report.Links = append(o.report.Links, linkReport{name + ", " + system, u.bucket, u.hosts})
		if kvd != nil && system != systemKVD {
			o.add(measured(name, u.secondsPerRun()/kvd[i].secondsPerRun(), "of "+baselineNames[system]))
		}
	}
	o.reportCosts(s, i, bucket, name)
}

// reportCosts adds kvd's costs in a scenario's ith phase, under the given name.
func (o *hostsBench) reportCosts(s hostsScenario, i int, bucket, name string) {
	kvd := o.trials[trialKey{s.name, bucket, systemKVD}]
	if kvd == nil || s.phases[i].costs == nil {
		return
	}
	for _, c := range s.phases[i].costs(kvd[i], o.sizes(o.datasetOf(s))) {
		c.Name = name + ": " + c.Name
		o.add(c)
	}
}

// A measurement shows what the links allow only if it is at least this long, and leaves this much of the
// CPUs idle.
const (
	minDuration    = 2 * time.Second
	minIdlePercent = 20
)

// limitOf names what limited a measurement. python/tools/report.py knows these names.
func limitOf(p hostsPhase, u usage) string {
	switch {
	case p.local:
		return "local"
	case u.idlePercent < minIdlePercent:
		return "CPUs"
	case u.took < minDuration:
		return "too short"
	}
	return "links"
}

func (o *hostsBench) addRow(p hostsPhase, least minimum, rates linkRates, bucket, system string, u usage) {
	busiest := transferTime(busierDirection(u.bucket), rates.bucket)
	for _, link := range u.hosts {
		busiest = max(busiest, transferTime(busierDirection(link), rates.host))
	}
	between := float64(u.betweenHosts())
	// A ratio to a minimum of zero is not finite, which leaves its cell empty.
	o.report.row(p.name, bucket, system,
		u.took.Seconds(), u.allowed.Seconds(), u.took.Seconds()/u.allowed.Seconds(),
		between/mib, least.betweenHosts/mib, between/least.betweenHosts,
		busierDirection(u.bucket)/mib, least.bucket/mib, u.requests,
		float64(u.dropped())/mib, 100*busiest.Seconds()/u.took.Seconds(),
		u.elections, u.cacheCPU.Seconds(), u.ranksCPU.Seconds(), u.idlePercent, limitOf(p, u))
}

func busierDirection(t netns.Traffic) float64 { return float64(max(t.Sent, t.Received)) }

// transferTime returns the time that TCP needs for some bytes on a link of the given Mbit/s.
func transferTime(bytes float64, rate int) time.Duration {
	bytesPerSecond := float64(rate) * 1e6 / 8 * netns.Goodput
	return time.Duration(bytes / bytesPerSecond * float64(time.Second))
}

// A linkReport holds the bytes on each link during one measurement.
type linkReport struct {
	Name   string          `json:"name"`
	Bucket netns.Traffic   `json:"bucket"`
	Hosts  []netns.Traffic `json:"hosts"`
}

func linkTable(links []linkReport) string {
	cell := func(t netns.Traffic) string {
		return fmt.Sprintf("%.0f/%.0f", float64(t.Sent)/mib, float64(t.Received)/mib)
	}
	header := table.Row{"MiB sent/received", "bucket"}
	for i := range links[0].Hosts {
		header = append(header, hostName(i))
	}
	t := newRunTable(header)
	for _, l := range links {
		row := table.Row{l.Name, cell(l.Bucket)}
		for _, h := range l.Hosts {
			row = append(row, cell(h))
		}
		t.AppendRow(row)
	}
	return t.Render()
}
