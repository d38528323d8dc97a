package jobsim

import (
	"bytes"
	"fmt"
	"hash/crc32"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"
)

// blockBytes is the unit in which the ledger looks for a file's contents on the disks.
const blockBytes = 1 << 10

// newContents returns a file in which each block repeats a tag that occurs nowhere else.
func newContents(name string, size int) (data []byte) {
	for i := range size / blockBytes {
		tag := fmt.Appendf(nil, "<%08x %05d>", crc32.ChecksumIEEE([]byte(name)), i)
		data = append(data, bytes.Repeat(tag, blockBytes/tagBytes)...)
	}
	return data
}

type tag string

const tagBytes = 16

// tagsOf returns the tags of a result of newContents. A file that is smaller than a block has none.
func tagsOf(data []byte) (tags []tag) {
	for ; len(data) >= blockBytes; data = data[blockBytes:] {
		tags = append(tags, tag(data[:tagBytes]))
	}
	return tags
}

// A ledger records what the jobs have written, what the bucket has, and what may have been lost.
type ledger struct {
	*timeline
	scenario scenario
	jobs     map[string]jobSpec

	mu          sync.Mutex
	accounts    map[string]*account // by root; see scenario.rootOf
	shards      map[string][]byte   // the contents that the jobs gave them
	bucket      map[string][]byte
	latest      map[string]int  // by job, the highest step that its "latest" has had in the bucket
	staleLatest map[string]int  // by job, the step that it has kept because the operator discarded later ones
	hadMarker   map[string]bool // by job
}

// An account is the ledger of the jobs under one root, which may share their troubles.
type account struct {
	root   string
	writes []*write
	causes
	// begun and returned count the calls that write or delete.
	begun, returned int
	// clean says that a flush has covered all of them, with no event going on.
	clean bool
	// outdated says that a replaced cluster is running, which serves reads of what it had.
	outdated bool
	// Clients that were opened before fencedAt may be refused.
	fencedAt time.Time
}

// causes are what has happened to an account in this round that justifies a loss or an alarm.
type causes struct {
	serversLost bool // most servers vanished without enough notice, while its namespace may have been dirty
	holdersLost bool // two holders of a dirty file did
	revived     bool // an old cluster came back after its successor
	conflicted  bool // another program has created one of its files
	denied      bool // the bucket refuses its files
}

// A write is a file's contents, or a line of a log.
type write struct {
	key    string
	data   []byte // nil for a delete
	tags   []tag  // of the blocks that its upload needs
	source *write // that it has renamed, or nil
	dir    string // of its job
	owner  *account

	position int       // among the calls that have returned
	acked    time.Time // zero unless the call has succeeded
	uploaded bool      // the bucket has had it
	obsolete bool      // the job has begun to delete the file
	// holdersLost counts the disks that have vanished with some of its blocks, for which kvd is not
	// to blame.
	holdersLost int
	// lostAt is when it was lost with its cluster, or discarded. Clients that were opened since
	// need not be told so if mayGoUnreported is set, because the operator knows.
	lostAt          time.Time
	mayGoUnreported bool
}

// isOwed reports whether kvd has yet to bring the write to the bucket.
func (w *write) isOwed() bool { return !w.acked.IsZero() && !w.uploaded && !w.obsolete }

// isIn reports whether an object with the given contents has the write, or a later one that
// replaces it.
func (w *write) isIn(object []byte) bool {
	if strings.HasSuffix(w.key, "/latest") {
		return stepIn(object) >= stepIn(w.data)
	}
	return bytes.Contains(object, w.data)
}

func stepIn(latest []byte) int {
	step, _ := strconv.Atoi(string(latest))
	return step
}

func newLedger(tl *timeline, sc scenario) *ledger {
	l := &ledger{
		timeline:    tl,
		scenario:    sc,
		jobs:        map[string]jobSpec{},
		accounts:    map[string]*account{},
		shards:      map[string][]byte{},
		bucket:      map[string][]byte{},
		latest:      map[string]int{},
		staleLatest: map[string]int{},
		hadMarker:   map[string]bool{},
	}
	for _, j := range sc.jobSpecs {
		l.jobs[j.name] = j
	}
	for _, root := range sc.roots() {
		l.accounts[root] = &account{root: root}
	}
	return l
}

func (l *ledger) accountOf(dir string) *account { return l.accounts[l.scenario.rootOf(dir)] }

func (l *ledger) jobOf(key string) jobSpec {
	name, _ := parseKey(key)
	return l.jobs[name]
}

// begin records the start of a call that writes or appends data, or deletes the file if data is
// nil.
func (l *ledger) begin(key string, data []byte) *write {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.beginLocked(key, data)
}

// beginRename is like begin for a call that renames a shard.
func (l *ledger) beginRename(from, to string) *write {
	l.mu.Lock()
	defer l.mu.Unlock()
	w := l.beginLocked(to, newContents(to, l.jobOf(to).shardBytes))
	for _, source := range w.owner.writes {
		if source.key == from {
			source.obsolete = true
			w.source = source
			w.holdersLost = source.holdersLost
		}
	}
	return w
}

func (l *ledger) beginLocked(key string, data []byte) *write {
	dir := l.jobOf(key).dir
	a := l.accountOf(dir)
	a.begun++
	a.clean = false
	w := &write{key: key, data: data, tags: tagsOf(data), dir: dir, owner: a}
	for _, earlier := range a.writes {
		if earlier.key == key {
			earlier.obsolete = earlier.obsolete || data == nil
		}
	}
	if data != nil {
		a.writes = append(a.writes, w)
	}
	if data != nil && strings.Contains(key, "/shard-") {
		l.shards[key] = data
	}
	return w
}

func (l *ledger) end(w *write, succeeded bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	w.owner.returned++
	w.position = w.owner.returned
	if succeeded {
		w.acked = time.Now()
	}
}

func (l *ledger) isInBucket(key string) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.bucket[key] != nil
}

func (l *ledger) bucketChanged(job jobSpec, key string, data []byte, exists bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if exists && isLog(key) {
		l.checkLog(key, data)
	}
	delete(l.bucket, key)
	if exists {
		l.bucket[key] = data
	}
	for _, w := range l.accountOf(job.dir).writes {
		w.uploaded = w.uploaded || (exists && w.key == key && w.isIn(data))
		if w.uploaded && w.source != nil {
			w.source.uploaded = true
		}
	}
	l.checkBucket(job)
}

func (l *ledger) callsReturned(dir string) int {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.accountOf(dir).returned
}

// flushed records that a flush has succeeded, which began after the given number of calls had
// returned. quiet says that no event has overlapped it.
func (l *ledger) flushed(c *session, covered int, quiet bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	a := l.accountOf(c.dir)
	l.checkFlush(a, c, covered)
	a.clean = a.clean || (quiet && c.dir == a.root && covered == a.begun)
}

// An assurance is a user's reason to believe that a disk is dispensable.
type assurance string

const (
	noAssurance     assurance = ""
	exitedCleanly   assurance = "exited with status 0"
	hadEnoughNotice assurance = "had enough notice"
	calledSafe      assurance = "was called safe to stop"
)

// A disk is a host's disk at the moment when some disks vanish.
type disk struct {
	hostSpec
	tags      map[tag]bool // of the blocks that it has
	vanishes  bool
	assurance assurance
}

func (d disk) has(t tag) bool { return d.tags[t] }

// disksVanished decides which writes may now be lost. endsCluster says that the servers' disks are
// all gone.
func (l *ledger) disksVanished(disks []disk, endsCluster bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for _, a := range l.accounts {
		if endsCluster {
			l.endCluster(a, disks)
		} else {
			l.loseCopies(a, disks)
		}
	}
}

func (l *ledger) endCluster(a *account, disks []disk) {
	// A successor knows only which namespaces had uploads left.
	dirty := false
	for _, other := range l.accounts {
		dirty = dirty || (namespaceOf(other.root) == namespaceOf(a.root) && !other.clean)
	}
	servers := slices.DeleteFunc(slices.Clone(disks), func(d disk) bool { return !d.isServer })
	if slices.ContainsFunc(servers, func(d disk) bool { return d.assurance == noAssurance }) {
		a.serversLost = a.serversLost || dirty
	} else {
		l.checkServersLeftNothing(a, servers)
		// A server that has run out of time may have had unacknowledged writes.
		unclean := slices.ContainsFunc(servers, func(d disk) bool { return d.assurance != exitedCleanly })
		a.serversLost = a.serversLost || (unclean && dirty)
	}
	a.fencedAt = time.Now()
	a.outdated = false
	for _, w := range a.writes {
		if !w.uploaded && w.lostAt.IsZero() {
			w.lostAt = time.Now()
		}
	}
}

func (l *ledger) loseCopies(a *account, disks []disk) {
	excused := a.holdersLost
	for _, w := range a.writes {
		if w.uploaded || !w.lostAt.IsZero() {
			continue
		}
		for _, d := range disks {
			// A node that is safe to stop may leave a single copy behind. One that has had notice
			// may not.
			mayTakeCopy := d.assurance == noAssurance || d.assurance == calledSafe
			if d.vanishes && mayTakeCopy && slices.ContainsFunc(w.tags, d.has) {
				w.holdersLost++
			}
		}
		copyable := w.source != nil && w.source.uploaded // inside the bucket
		if w.isOwed() && !excused && !copyable {
			l.checkCopyRemains(w, disks)
		}
		a.holdersLost = a.holdersLost || w.holdersLost >= 2
	}
}

// revived records that the disks of an earlier cluster are back, with whatever that had lost.
func (l *ledger) revived(recovered bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for _, a := range l.accounts {
		a.serversLost, a.holdersLost, a.revived = true, true, true
		a.outdated = !recovered
	}
}

func (l *ledger) causesOf(dir string) causes {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.accountOf(dir).causes
}

func (l *ledger) addCause(dir string, set func(*causes)) {
	l.mu.Lock()
	defer l.mu.Unlock()
	set(&l.accountOf(dir).causes)
}

// giveUp records that the operator accepts the loss of the matching writes.
func (l *ledger) giveUp(dir string, match func(*write) bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for _, w := range l.accountOf(dir).writes {
		if w.uploaded || !match(w) {
			continue
		}
		w.mayGoUnreported = true
		if w.lostAt.IsZero() {
			w.lostAt = time.Now()
		}
	}
}

func (l *ledger) lossAcknowledged(dir string) {
	l.giveUp(dir, func(w *write) bool { return w.owner.holdersLost || !w.lostAt.IsZero() })
}

func (l *ledger) rollingBack(dir string) {
	l.giveUp(dir, func(*write) bool { return true })
}

// discarding records "kvctl resolve --discard", which fences no client.
func (l *ledger) discarding(dir, key string) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if job, _ := parseKey(key); key == latestKey(job) {
		l.staleLatest[job] = l.latest[job]
	}
	for _, w := range l.accountOf(dir).writes {
		w.obsolete = w.obsolete || w.key == key
	}
}

// endRound forgets the losses of a round, so that they excuse nothing in the next.
func (l *ledger) endRound() {
	l.mu.Lock()
	defer l.mu.Unlock()
	for _, a := range l.accounts {
		a.writes = slices.DeleteFunc(a.writes, func(w *write) bool {
			return w.obsolete || (!w.uploaded && (a.holdersLost || !w.lostAt.IsZero()))
		})
		if a.holdersLost {
			a.fencedAt = time.Now()
		}
		a.causes = causes{}
	}
}

// An eventLog records when events happened, to tell what kvd could be expected to cope with.
type eventLog struct {
	mu          sync.Mutex
	occurrences []*occurrence
	disrupted   time.Time
}

type occurrence struct {
	event
	began, ended time.Time
}

func (l *eventLog) begin(e event) *occurrence {
	l.mu.Lock()
	defer l.mu.Unlock()
	o := &occurrence{event: e, began: time.Now()}
	l.occurrences = append(l.occurrences, o)
	return o
}

func (l *eventLog) end(o *occurrence) {
	l.mu.Lock()
	defer l.mu.Unlock()
	o.ended = time.Now()
}

// endRound ends the events that have lasted until the operator came.
func (l *eventLog) endRound() {
	l.mu.Lock()
	defer l.mu.Unlock()
	for _, o := range l.occurrences {
		if o.ended.IsZero() {
			o.ended = time.Now()
		}
	}
}

// disrupt records that something happens now which may fail the saves in progress.
func (l *eventLog) disrupt() {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.disrupted = time.Now()
}

func (l *eventLog) wasDisruptedSince(t time.Time) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	return !l.disrupted.Before(t.Add(-detectionTime))
}

// anySince reports whether a matching event, or the recovery from it, has been going on since t.
func (l *eventLog) anySince(t time.Time, match func(*occurrence) bool) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	return slices.ContainsFunc(l.occurrences, func(o *occurrence) bool {
		return (o.ended.IsZero() || o.ended.Add(recoveryTime).After(t)) && match(o)
	})
}

func (l *eventLog) isQuietSince(t time.Time) bool {
	return !l.anySince(t, func(*occurrence) bool { return true })
}

// isAlone reports whether no other event has got in the way of one that stops nodes. A wrong clock
// does not count, and a fault of the bucket only if the stop needs the bucket.
func (l *eventLog) isAlone(stop *occurrence, needsBucket bool) bool {
	return !l.anySince(stop.began, func(o *occurrence) bool {
		switch o.action.(type) {
		case clockSkew:
			return false
		case bucketFault, conflict, denial:
			return needsBucket
		}
		return o != stop
	})
}
