package jobsim

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"time"
)

const roundsPerSeed = 2

// Each part of a scenario has its own stream of random numbers, so that a new choice at the end of
// one part changes nothing else. Any other change to this file gives the regression seeds another
// meaning.
const (
	fleetStream = iota << 32
	jobStream
	pauseStream
	eventStream
	sharingStream
	bulkStream
)

// A scenario is everything that a seed chooses.
type scenario struct {
	seed      uint64
	hostSpecs []hostSpec
	jobSpecs  []jobSpec
	// Each request to the bucket takes latency, and timePerKiB for the data that it sends.
	latency, timePerKiB time.Duration
	versioned           bool
	// rollsBack says that the namespaces roll back by themselves once the holders of a file are
	// gone.
	rollsBack bool
	// listed says that each is listed while it is still empty, which must hide no later file.
	listed bool
	// pieceChunks is the size of a piece. A client sends four chunks at a time, so a larger one
	// stays open.
	pieceChunks int
	// troubled says that most rounds have an event that is aimed at one job.
	troubled bool
	// eagerPruning sets server.Config.EagerPruning.
	eagerPruning bool
	// onViolation, if set, takes the broken promises, which then do not fail the test.
	onViolation func(map[promise]string)
}

// A hostSpec describes a server, or a GPU host with a cache node.
type hostSpec struct {
	name, zone string
	isServer   bool
}

type jobSpec struct {
	name string
	// dir is the directory that the job opens, relative to dataDir. Its first element names the
	// namespace. The job's keys are relative to dir, and begin with its name.
	dir        string
	hosts      []string // of the ranks
	shardBytes int
	saveTime   time.Duration // how long the ranks take to produce their shards
	keep       int           // checkpoints
	flushEvery int           // checkpoints
	endsEvery  int           // checkpoints, or zero if the job runs forever
	logEvery   int           // checkpoints after which it starts a new log
	lineBytes  int           // that it appends to the log after each checkpoint
	renames    bool          // it writes its shards under temporary names
	bulk       bool          // it renames and deletes whole checkpoints
	pauses     *rand.Rand
}

// contains reports whether the directory inner is outer, or inside it.
func contains(outer, inner string) bool { return strings.HasPrefix(inner+"/", outer+"/") }

func namespaceOf(dir string) string {
	namespace, _, _ := strings.Cut(dir, "/")
	return namespace
}

func (sc scenario) stream(id uint64) *rand.Rand { return rand.New(rand.NewPCG(sc.seed, id)) }

func oneOf[T any](r *rand.Rand, choices ...T) T { return choices[r.IntN(len(choices))] }

// seconds returns a duration between low and high seconds.
func seconds(r *rand.Rand, low, high int) time.Duration {
	return time.Duration(10*low+r.IntN(10*(high-low)+1)) * time.Second / 10
}

func shuffled(r *rand.Rand, hosts []string) []string {
	r.Shuffle(len(hosts), func(i, j int) { hosts[i], hosts[j] = hosts[j], hosts[i] })
	return hosts
}

// newScenario returns a scenario in which jobs with different habits open equal, sibling or nested
// directories.
func newScenario(seed uint64) scenario {
	sc := newPlainScenario(seed)
	sc.troubled = true
	sc.jobSpecs = nil
	r := sc.stream(sharingStream)
	dirs := oneOf(r,
		[]string{"runs", "runs"},
		[]string{"runs", "other"},
		[]string{"runs/a", "runs/b"},
		[]string{"runs/a", "runs/ab"},
		[]string{"runs/a/1", "runs/a/2"},
		[]string{"runs/a", "runs/a/eval", "runs/b"},
		[]string{"runs/a", "runs/b", "runs"},
	)
	for i, dir := range dirs {
		j := sc.newJobSpec(uint64(i), dir)
		j.hosts = oneOf(r, j.hosts, j.hosts[:1])
		j.endsEvery = oneOf(r, 0, 4, 7)
		j.logEvery = oneOf(r, 8, 16)
		j.lineBytes = oneOf(r, 0, 0, blockBytes, inlineBytes/2)
		j.renames = oneOf(r, false, true)
		sc.jobSpecs = append(sc.jobSpecs, j)
	}
	return sc
}

// newPlainScenario returns a scenario in which two jobs open whole namespaces.
func newPlainScenario(seed uint64) scenario {
	sc := scenario{seed: seed, eagerPruning: seed%2 == 1}
	r := sc.stream(fleetStream)
	for i, zone := range oneOf(r, []string{"a", "a", "a"}, []string{"a", "b", "c"}, []string{"c", "c", "c"}) {
		sc.hostSpecs = append(sc.hostSpecs, hostSpec{name: fmt.Sprint("server-", i+1), zone: zone, isServer: true})
	}
	for i, zone := range oneOf(r, []string{"a", "a"}, []string{"a", "a", "a"}, []string{"a", "a", "b", "b"}) {
		sc.hostSpecs = append(sc.hostSpecs, hostSpec{name: fmt.Sprint("gpu-", i+1), zone: zone})
	}
	sc.latency = oneOf(r, 10*time.Millisecond, 50*time.Millisecond, 150*time.Millisecond)
	sc.timePerKiB = oneOf(r, 0, 30*time.Millisecond, 100*time.Millisecond)
	sc.versioned = oneOf(r, false, true)
	sc.rollsBack = oneOf(r, false, false, true)
	for i, namespace := range oneOf(r, []string{"runs", "runs"}, []string{"runs", "other"}) {
		sc.jobSpecs = append(sc.jobSpecs, sc.newJobSpec(uint64(i), namespace))
	}
	sc.listed = oneOf(r, false, true)
	sc.pieceChunks = oneOf(r, 4, 16)
	return sc
}

func (sc scenario) newJobSpec(i uint64, dir string) jobSpec {
	r := sc.stream(jobStream + i)
	hosts := shuffled(r, sc.hostsWhere(isGPUHost))
	return jobSpec{
		name:       fmt.Sprint("job-", i+1),
		dir:        dir,
		hosts:      hosts[:min(len(hosts), oneOf(r, 2, 2, 3))],
		shardBytes: oneOf(r, inlineBytes/2, 4*inlineBytes, 8*inlineBytes, 16*inlineBytes),
		saveTime:   oneOf(r, 0, time.Second, 4*time.Second, 16*time.Second),
		keep:       oneOf(r, 1, 2),
		flushEvery: oneOf(r, 1, 2, 5),
		logEvery:   8,
		lineBytes:  inlineBytes / 2,
		pauses:     sc.stream(pauseStream + i),
	}
}

func isAnyHost(hostSpec) bool   { return true }
func isServer(h hostSpec) bool  { return h.isServer }
func isGPUHost(h hostSpec) bool { return !h.isServer }

func (sc scenario) hostsWhere(match func(hostSpec) bool) (names []string) {
	for _, h := range sc.hostSpecs {
		if match(h) {
			names = append(names, h.name)
		}
	}
	return names
}

func (sc scenario) namespaces() (names []string) {
	for _, j := range sc.jobSpecs {
		names = append(names, namespaceOf(j.dir))
	}
	return slices.Compact(names)
}

// rootOf returns the outermost directory that a job opens and that contains dir. Jobs with different
// roots are independent.
func (sc scenario) rootOf(dir string) string {
	for _, j := range sc.jobSpecs {
		if contains(j.dir, dir) {
			dir = j.dir
		}
	}
	return dir
}

func (sc scenario) roots() (dirs []string) {
	for _, j := range sc.jobSpecs {
		dirs = append(dirs, sc.rootOf(j.dir))
	}
	slices.Sort(dirs)
	return slices.Compact(dirs)
}

// round returns the events of a round: one that stops nodes, usually during a fault, and sometimes
// a third. An event that is aimed at one job may join or replace them.
func (sc scenario) round(number int) []event {
	stream := func(i int) *rand.Rand { return sc.stream(eventStream + uint64(number<<8+i)) }
	r := stream(0)
	events := []event{sc.newStop(stream(1))}
	if r.IntN(4) > 0 {
		events = append(events, sc.newFault(stream(2)))
	}
	if r.IntN(3) == 0 {
		events = append(events, oneOf(r, sc.newStop, sc.newStop, sc.newFault)(stream(3)))
	}
	if sc.troubled && r.IntN(3) > 0 {
		others := oneOf(r, nil, nil, events[1:], events)
		events = append(others, sc.newTrouble(stream(4)))
	}
	return events
}

// newTrouble returns an event that is aimed at one job.
func (sc scenario) newTrouble(r *rand.Rand) event {
	job := r.IntN(len(sc.jobSpecs))
	loss := holderLoss{job: job, file: oneOf(r, anyFile, anyFile, dirtyLog, uploadedLog), killsJobs: oneOf(r, false, true)}
	return event{
		at:     seconds(r, 5, 20),
		length: seconds(r, 1, 10),
		action: oneOf[action](r, conflict{job}, denial{job}, loss, loss, loss),
	}
}

// newStop returns an event that stops nodes.
func (sc scenario) newStop(r *rand.Rand) event {
	e := event{at: seconds(r, 10, 25), length: seconds(r, 1, 20)}
	notice := oneOf[time.Duration](r, 2, 5, 15, 30, 30, 120) * time.Second
	switch r.IntN(10) {
	case 0, 1, 2:
		e.action = preemption{hosts: sc.newGroup(r), notice: notice}
	case 3:
		e.action = crash{hosts: sc.newGroup(r)}
	case 4:
		e.action = crash{hosts: sc.newGroup(r), wipes: true}
	case 5, 6:
		e.action = crash{hosts: sc.hostsWhere(oneOf(r, isServer, isServer, isAnyHost)), wipes: true}
	case 7:
		e.action = revival{notice: notice, recovers: r.IntN(4) > 0}
		e.length = seconds(r, 30, 45)
	default:
		hosts := shuffled(r, sc.hostsWhere(oneOf(r, isGPUHost, isAnyHost)))
		change := oneOf(r, noChange, newDisk, newDisk, drainedFirst, threeCopies, shorterLease, mistypedState)
		e.action = rollingRestart{hosts: hosts, change: change}
	}
	return e
}

// newGroup returns hosts that fail together: one, two, a zone, the GPU hosts, or all.
func (sc scenario) newGroup(r *rand.Rand) []string {
	all := shuffled(r, sc.hostsWhere(isAnyHost))
	zone := oneOf(r, sc.hostSpecs...).zone
	inZone := sc.hostsWhere(func(h hostSpec) bool { return h.zone == zone })
	return slices.Sorted(slices.Values(oneOf(r, all[:1], all[:2], inZone, inZone, sc.hostsWhere(isGPUHost), all)))
}

// newFault returns an event that leaves the nodes running.
func (sc scenario) newFault(r *rand.Rand) event {
	e := event{at: seconds(r, 3, 15), length: seconds(r, 10, 40)}
	hosts := shuffled(r, sc.hostsWhere(isAnyHost))
	switch r.IntN(8) {
	case 0:
		e.action = clockSkew{host: hosts[0], offset: oneOf(r, -time.Hour, -5*time.Second, 5*time.Second, time.Hour)}
	case 1, 2:
		e.action = driveFault{hosts: hosts[:oneOf(r, 1, 2)], hangs: oneOf(r, false, true)}
	default:
		e.action = bucketFault{
			problem: oneOf(r, slow, slow, down, silent, expired),
			dirs:    oneOf(r, []string{dataDir}, []string{dataDir}, []string{stateDir}, []string{dataDir, stateDir}),
		}
	}
	return e
}

func (sc scenario) String() string {
	var b strings.Builder
	b.WriteString("hosts:")
	for _, h := range sc.hostSpecs {
		fmt.Fprintf(&b, " %s/%s", h.zone, h.name)
	}
	fmt.Fprintf(&b, "\nbucket: latency %v, %v per KiB, versioned %t", sc.latency, sc.timePerKiB, sc.versioned)
	fmt.Fprintf(&b, "\nnamespaces: listed %t, automatic rollback %t, pieces of %d chunks",
		sc.listed, sc.rollsBack, sc.pieceChunks)
	for _, j := range sc.jobSpecs {
		fmt.Fprintf(&b, "\n%s: opens %s, ranks on %v, shards of %d KiB in %v, keeps %d, flushes every %d",
			j.name, j.dir, j.hosts, j.shardBytes>>10, j.saveTime, j.keep, j.flushEvery)
		fmt.Fprintf(&b, ", ends every %d, renames %t, logs %d x %d bytes", j.endsEvery, j.renames, j.logEvery, j.lineBytes)
	}
	return b.String()
}
