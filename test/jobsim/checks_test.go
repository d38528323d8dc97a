package jobsim

import (
	"bytes"
	"errors"
	"slices"
	"time"

	"github.com/kvd-io/kvd/internal/api/kvd"
)

// A promise is something that the guides tell users. This file checks all but the last, which
// TestJobSimulationDoesNotAge does.
type promise string

const (
	markersHaveData   promise = "each marker in the bucket has its data"
	checkpointRemains promise = "a complete checkpoint remains in the bucket"
	latestAdvances    promise = "the bucket gets changes in order"
	filesSurvive      promise = "a file is lost only with its holders or most servers, without enough notice"
	stopIsSafe        promise = "a node that exits with status 0, or is safe to stop, takes no last copy"
	flushIsTrue       promise = "a flush succeeds only if the bucket has the writes"
	healthyMeansSave  promise = "a save succeeds if the cluster is healthy"
	noFalseAlarm      promise = "no loss is reported after a flush or a clean stop"
	jobsGoOn          promise = "jobs go on once the faults have ended"
	logsOnlyGrow      promise = "a log keeps what has been uploaded"
	jobsAreIsolated   promise = "a job is not stopped, fenced or rolled back by a job under another URL"
	costIsSteady      promise = "work and space do not grow with the cluster's age"
)

const (
	// enoughNotice is the notice with which any group of nodes must leave nothing behind, unless
	// another event gets in the way.
	enoughNotice = 30 * time.Second
	// rollbackAfter follows the 30 seconds after which a file counts as lost. Hosts that keep their
	// disks are never away for that long, so only the loss of disks justifies a rollback.
	rollbackAfter = 20 * time.Second
	// detectionTime is how long health may take to notice a failure.
	detectionTime = 3 * time.Second
	// recoveryTime is how long after its end an event still counts as going on.
	recoveryTime = 10 * time.Second
)

// checkBucket runs after each change of a job's files in the bucket.
func (l *ledger) checkBucket(job jobSpec) {
	markers := 0
	for key := range l.bucket {
		name, step := parseKey(key)
		if key == tempMarkerKey(job.name, step) {
			l.checkTempMarker(job, step)
		}
		if name != job.name || !isMarker(key) {
			continue
		}
		markers++
		for rank := range job.hosts {
			if shard := shardKey(name, step, rank); !bytes.Equal(l.bucket[shard], l.shards[shard]) {
				l.violate(markersHaveData, "the bucket has %s without %s", key, shard)
			}
		}
	}
	if markers == 0 && l.hadMarker[job.name] {
		l.violate(checkpointRemains, "the bucket has lost the last checkpoint of %s", job.name)
	}
	l.hadMarker[job.name] = markers > 0

	latest := stepIn(l.bucket[latestKey(job.name)])
	if latest < l.latest[job.name] {
		l.violate(latestAdvances, "%s has gone back from %d to %d", latestKey(job.name), l.latest[job.name], latest)
	} else if latest > l.staleLatest[job.name] && l.bucket[markerKey(job.name, latest)] == nil {
		l.violate(latestAdvances, "%s names step %d, which has no marker", latestKey(job.name), latest)
	}
	l.latest[job.name] = latest
}

func (l *ledger) checkTempMarker(job jobSpec, step int) {
	for rank := range job.hosts {
		if shard := tempKey(job.name, step, rank); l.bucket[shard] == nil {
			l.violate(markersHaveData, "the bucket has %s without %s", tempMarkerKey(job.name, step), shard)
		}
	}
}

// checkLog runs before a log in the bucket is replaced.
func (l *ledger) checkLog(key string, data []byte) {
	if old := l.bucket[key]; !bytes.HasPrefix(data, old) {
		l.violate(logsOnlyGrow, "the %d bytes of %s do not begin with the %d that it had", len(data), key, len(old))
	}
}

// checkError runs when a job exits. The errors that need an operator or a restart must have a cause
// under the job's own root.
func (l *ledger) checkError(job jobSpec, started time.Time, err error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	a := l.accountOf(job.dir)
	if a.causes != (causes{}) || started.Before(a.fencedAt) {
		return
	}
	for _, alarm := range []error{kvd.ErrFenced, kvd.ErrValueLost, kvd.ErrOriginConflict} {
		if errors.Is(err, alarm) {
			l.violate(jobsAreIsolated, "nothing has happened to the files under %s, but %s fails: %v", a.root, job.name, err)
		}
	}
}

// checkResume runs when a job has found the newest of its markers.
func (l *ledger) checkResume(job jobSpec, found int) {
	l.mu.Lock()
	defer l.mu.Unlock()
	a := l.accountOf(job.dir)
	if a.outdated {
		return
	}
	for _, w := range a.writes {
		name, step := parseKey(w.key)
		mayBeLost := !w.uploaded && (a.holdersLost || !w.lostAt.IsZero())
		if name == job.name && isMarker(w.key) && step > found && !w.acked.IsZero() && !w.obsolete && !mayBeLost {
			l.violate(filesSurvive, "%s resumes from step %d, although it has saved step %d", name, found, step)
		}
	}
}

func (l *ledger) checkRead(shard string, data []byte) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if !bytes.Equal(data, l.shards[shard]) {
		l.violate(filesSurvive, "%s has other contents than were written", shard)
	}
}

// checkCopyRemains runs for each dirty file when disks vanish.
func (l *ledger) checkCopyRemains(w *write, disks []disk) {
	for _, tag := range w.tags {
		holders := slices.DeleteFunc(slices.Clone(disks), func(d disk) bool { return !d.has(tag) })
		if slices.ContainsFunc(holders, func(d disk) bool { return !d.vanishes }) {
			continue
		}
		for _, d := range holders {
			if d.assurance != noAssurance {
				l.violate(promiseOf(d.assurance), "%s %s, and took the last copy of %s with it", d.name, d.assurance, w.key)
			} else if w.holdersLost < 2 {
				l.violate(filesSurvive, "%s had the only copy of %s", d.name, w.key)
			}
		}
	}
}

// checkServersLeftNothing runs when the disks of all servers vanish, each of which seemed
// dispensable.
func (l *ledger) checkServersLeftNothing(a *account, servers []disk) {
	weakest := exitedCleanly
	for _, d := range servers {
		if d.assurance != exitedCleanly {
			weakest = d.assurance
		}
	}
	for _, w := range a.writes {
		if w.isOwed() && w.lostAt.IsZero() && !a.holdersLost {
			l.violate(promiseOf(weakest), "each server %s, but the bucket lacks %s", weakest, w.key)
		}
	}
}

func promiseOf(a assurance) promise {
	if a == hadEnoughNotice {
		return filesSurvive
	}
	return stopIsSafe
}

// checkFlush runs after each flush that succeeds. No loss excuses one by a client that was open at
// the time. Only a writer that was opened later need not be told of a rollback.
func (l *ledger) checkFlush(a *account, c *session, covered int) {
	for _, w := range a.writes {
		if !w.isOwed() || w.position > covered || !contains(c.dir, w.dir) {
			continue
		}
		openedAfterLoss := !w.lostAt.IsZero() && !c.opened.Before(w.lostAt)
		mayBeRolledBack := c.writable && a.holdersLost && c.opened.After(w.acked)
		if (openedAfterLoss && w.mayGoUnreported) || mayBeRolledBack {
			continue
		}
		l.violate(flushIsTrue, "%s has flushed with a client from %.1fs, but the bucket lacks %s from %.1fs",
			c.owner, c.opened.Sub(l.start).Seconds(), w.key, w.acked.Sub(l.start).Seconds())
	}
}

// checkFailedSave runs if a save fails although the cluster was healthy when it began. Rolling
// restarts, preemptions with enough notice, and faults of the bucket or a clock are no excuse.
func (s *simulation) checkFailedSave(c *session, began time.Time, err error) {
	if !s.events.wasDisruptedSince(began) && !s.ledger.mayBeFenced(c) {
		s.violate(healthyMeansSave, "%s could not save, although the cluster was healthy at %.1fs: %v",
			c.owner, began.Sub(s.start).Seconds(), err)
	}
}

func (l *ledger) mayBeFenced(c *session) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	a := l.accountOf(c.dir)
	return a.holdersLost || c.opened.Before(a.fencedAt)
}
