package jobsim

import (
	"context"
	"fmt"
	"time"

	"github.com/kvd-io/kvd/internal/sdk/core"
)

// The events in this file are aimed at one job, which they name by its position in the scenario.

// A conflict has a job create a file on the condition that it is new, and another program create it
// in the bucket before the upload. It lasts until the operator resolves it.
type conflict struct{ job int }

func (c conflict) String() string { return fmt.Sprintf("job-%d meets a conflict", c.job+1) }

func (c conflict) run(s *simulation, o *occurrence) {
	j := s.jobs[c.job]
	s.ledger.addCause(j.dir, func(c *causes) { c.conflicted = true })
	err := do(s.t.Context(), "create", func(ctx context.Context) error {
		writer, err := s.dialWriter(ctx, j.name, j.hosts[0], j.dir)
		if err != nil {
			return err
		}
		defer writer.Close()
		key := fmt.Sprint(j.name, "/config-", o.began.Unix())
		data := []byte("ours")
		return j.write(key, data, func() error {
			if _, err := writer.Put(ctx, []byte(key), data, core.IfAbsent()); err != nil {
				return err
			}
			return s.bucket.Create(j.objectOf(key), []byte("theirs"))
		})
	})
	if err != nil {
		s.logf("there is no conflict: %v", err)
	}
	time.Sleep(o.length)
}

// A denial has the bucket refuse a job's files, until the operator corrects its policy.
type denial struct{ job int }

func (d denial) String() string { return fmt.Sprintf("the bucket denies the files of job-%d", d.job+1) }

func (d denial) run(s *simulation, o *occurrence) {
	j := s.jobs[d.job]
	s.ledger.addCause(j.dir, func(c *causes) { c.denied = true })
	s.bucket.setDeniedDir(j.objectOf(j.name))
	time.Sleep(o.length)
}

// A holderLoss waits until a job has written to a large file, and then takes the disks of the nodes
// that hold what it wrote.
type holderLoss struct {
	job       int
	file      lostFile
	killsJobs bool // the hosts vanish, and not only their nodes
}

type lostFile string

const (
	anyFile     lostFile = "a file"
	dirtyLog    lostFile = "the end of a log"
	uploadedLog lostFile = "the uploaded part of a log"
)

func (l holderLoss) String() string {
	return fmt.Sprintf("job-%d loses the holders of %s (with their jobs: %t)", l.job+1, l.file, l.killsJobs)
}

func (l holderLoss) run(s *simulation, o *occurrence) {
	j := s.jobs[l.job]
	holders := l.awaitWrite(s.fleet, j)
	if len(holders) == 0 {
		return
	}
	if l.file == uploadedLog && j.lineBytes > 0 {
		_ = do(s.t.Context(), "flush", j.flushWithNewClient) // If it fails, the log's end is lost too.
		// The next line comes from another rank, and may have other holders.
		l.awaitWrite(s.fleet, j)
	}
	if l.killsJobs {
		crash{hosts: holders, wipes: true}.run(s, o)
		return
	}
	s.events.disrupt()
	s.fleet.keepStopped(holders)
	defer s.fleet.allowStart(holders)
	removeAll(s.fleet.replaceDisks(holders, noAssurance))
	time.Sleep(o.length)
}

// awaitWrite returns the hosts that have the job's next suitable write, or none if there is no such
// write within a minute. If the job's logs are small, any file is suitable.
func (l holderLoss) awaitWrite(f *fleet, j *job) (holders []string) {
	if j.lineBytes == 0 && j.shardBytes <= inlineBytes {
		return nil
	}
	wantsLog := l.file != anyFile && j.lineBytes > 0
	timeout := time.After(time.Minute)
	for len(holders) == 0 {
		select {
		case <-timeout:
			return nil
		case w := <-j.written:
			if len(w.tags) > 0 && (isLog(w.key) || !wantsLog) {
				holders = f.holdersOf(w.tags[0])
			}
		}
	}
	return holders
}

func (f *fleet) holdersOf(t tag) (hosts []string) {
	f.each(f.names, func(h *host) {
		if readTags(h.cfg.DataDir)[t] {
			hosts = append(hosts, h.name)
		}
	})
	return hosts
}
