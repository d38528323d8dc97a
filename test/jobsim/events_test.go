package jobsim

import (
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/kvd-io/kvd/internal/ops/health"
	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/test/framework/faultfs"
)

// An event is an action at a time after the start of its round. Events may overlap, also on one
// host.
type event struct {
	action
	at time.Duration
	// length is how long a fault lasts, or hosts stay away.
	length time.Duration
}

type action interface {
	fmt.Stringer
	// run returns once everything that it has broken works again, or is left to the operator.
	run(s *simulation, o *occurrence)
}

func (s *simulation) run(e event) {
	s.logf("EVENT: %s", e)
	o := s.events.begin(e)
	e.run(s, o)
	switch e.action.(type) {
	case conflict, denial:
		return // These last until the operator comes.
	}
	s.events.end(o)
	s.logf("ended: %s", e)
}

// takeAway keeps the hosts' nodes and jobs from starting, until giveBack. It returns those jobs.
func (s *simulation) takeAway(hosts []string) (jobs []*job, giveBack func()) {
	s.fleet.keepStopped(hosts)
	for _, j := range s.jobs {
		if slices.ContainsFunc(j.hosts, func(host string) bool { return slices.Contains(hosts, host) }) {
			j.missingHosts.Add(1)
			jobs = append(jobs, j)
		}
	}
	return jobs, func() {
		s.fleet.allowStart(hosts)
		for _, j := range jobs {
			j.missingHosts.Add(-1)
		}
	}
}

func killJobs(jobs []*job) {
	for _, j := range jobs {
		j.kill()
	}
}

// terminate sends SIGTERM to nodes and jobs, and kills the jobs that outlast the notice.
func (s *simulation) terminate(hosts []string, jobs []*job, notice time.Duration) {
	ctx, cancel := context.WithTimeout(context.Background(), notice)
	defer cancel()
	var stopping sync.WaitGroup
	for _, j := range jobs {
		stopping.Go(func() { j.terminate(ctx) })
	}
	s.fleet.terminate(ctx, hosts)
	stopping.Wait()
	killJobs(jobs)
}

func removeAll(dirs []string) {
	for _, dir := range dirs {
		_ = os.RemoveAll(dir) // The end of the test tries again.
	}
}

// A preemption sends SIGTERM to hosts and their jobs. After the notice, the hosts vanish with their
// disks.
type preemption struct {
	hosts  []string
	notice time.Duration
}

func (p preemption) String() string { return fmt.Sprintf("%v get a notice of %v", p.hosts, p.notice) }

func (p preemption) run(s *simulation, o *occurrence) {
	servers := 0
	for _, host := range p.hosts {
		if slices.Contains(s.fleet.servers, host) {
			servers++
		}
	}
	// Jobs that stay cannot go on saving if most servers leave.
	strandsJobs := servers > 1 && len(p.hosts) < len(s.fleet.names)
	hasEnoughNotice := func() bool { return p.notice >= enoughNotice && s.events.isAlone(o, servers > 0) }
	if !hasEnoughNotice() || strandsJobs {
		s.events.disrupt()
	}
	jobs, giveBack := s.takeAway(p.hosts)
	defer giveBack()
	s.terminate(p.hosts, jobs, p.notice)
	a := noAssurance
	if hasEnoughNotice() {
		a = hadEnoughNotice
	} else {
		s.events.disrupt()
	}
	removeAll(s.fleet.replaceDisks(p.hosts, a))
	time.Sleep(o.length)
}

// A crash kills hosts and their jobs. The hosts return with their disks, or with empty ones.
type crash struct {
	hosts []string
	wipes bool
}

func (c crash) String() string {
	if c.wipes {
		return fmt.Sprintf("%v crash and lose their disks", c.hosts)
	}
	return fmt.Sprintf("%v crash", c.hosts)
}

func (c crash) run(s *simulation, o *occurrence) {
	s.events.disrupt()
	jobs, giveBack := s.takeAway(c.hosts)
	defer giveBack()
	killJobs(jobs)
	s.fleet.kill(c.hosts)
	if c.wipes {
		removeAll(s.fleet.replaceDisks(c.hosts, noAssurance))
	}
	time.Sleep(o.length)
}

// A revival crashes all hosts and lets a successor run on new disks. Then it stops that, and brings
// the old disks back: through "kvd recover", or as they are, in which case they are given up after
// a while.
type revival struct {
	notice   time.Duration // for the successor
	recovers bool
}

func (r revival) String() string {
	return fmt.Sprintf("the cluster crashes, gets a successor, and is revived (kvd recover: %t)", r.recovers)
}

func (r revival) run(s *simulation, o *occurrence) {
	all := s.fleet.names
	s.events.disrupt()
	jobs, giveBack := s.takeAway(all)
	killJobs(jobs)
	old := s.fleet.replaceDisks(all, noAssurance)
	giveBack()
	time.Sleep(o.length)

	s.logf("the successor gets a notice of %v", r.notice)
	s.events.disrupt()
	jobs, giveBack = s.takeAway(all)
	s.terminate(all, jobs, r.notice)
	s.events.disrupt()
	removeAll(s.fleet.replaceDisks(all, noAssurance))
	s.ledger.revived(r.recovers)
	if r.recovers {
		s.recoverFrom(old)
		giveBack()
		return
	}
	s.logf("the old disks return")
	s.fleet.each(all, func(h *host) { h.cfg.DataDir = old[slices.Index(all, h.name)] })
	giveBack()
	time.Sleep(15 * time.Second)
	crash{hosts: s.fleet.servers, wipes: true}.run(s, &occurrence{})
}

// recoverFrom runs "kvd recover" on the first server. The others must join it.
func (s *simulation) recoverFrom(dirs []string) {
	into := s.t.TempDir()
	used := slices.DeleteFunc(dirs, func(dir string) bool {
		_, err := os.Stat(dir + "/cluster.json")
		return err != nil
	})
	if _, err := server.Recover(s.t.Context(), used, into); err != nil {
		s.logf("kvd recover fails, so a new cluster starts: %v", err)
		return
	}
	s.logf("kvd recover has built a cluster from the old disks")
	s.fleet.each(s.fleet.servers[:1], func(h *host) { h.cfg.DataDir = into })
	s.fleet.each(s.fleet.servers[1:], func(h *host) { h.blankAt = time.Now() })
}

// A rollingRestart restarts one node after the other, whenever the cluster is healthy. The jobs go
// on.
type rollingRestart struct {
	hosts  []string
	change restartChange
}

type restartChange string

const (
	noChange      restartChange = "unchanged"
	newDisk       restartChange = "with a new disk after exit status 0"
	drainedFirst  restartChange = "with a new disk once they are called safe to stop"
	threeCopies   restartChange = "with --copies 3"
	shorterLease  restartChange = "with --state-lease 8s"
	mistypedState restartChange = "with a mistyped --state at first"
)

func (r rollingRestart) String() string {
	return fmt.Sprintf("%v restart in turn, %s", r.hosts, r.change)
}

func (r rollingRestart) run(s *simulation, o *occurrence) {
	for i, name := range r.hosts {
		if r.change == drainedFirst {
			if !s.drain(name) {
				return
			}
			s.events.disrupt()
			s.fleet.keepStopped([]string{name})
			removeAll(s.fleet.replaceDisks([]string{name}, calledSafe))
			s.fleet.allowStart([]string{name})
		} else {
			if r.change == mistypedState && i == 0 {
				s.restart(o, name, func(cfg *server.Config) { cfg.State += "-mistyped" })
				time.Sleep(10 * time.Second)
			}
			s.restart(o, name, r.configure)
		}
		if !s.fleet.awaitHealthy() {
			return
		}
	}
}

func (r rollingRestart) configure(cfg *server.Config) {
	cfg.State = stateName
	switch r.change {
	case threeCopies:
		cfg.Copies = 3
	case shorterLease:
		cfg.StateLease = 8 * time.Second
	}
}

// restart stops a node with SIGTERM as a step of a rolling restart, and starts it with another
// configuration.
func (s *simulation) restart(o *occurrence, name string, configure func(*server.Config)) {
	hosts := []string{name}
	if !s.events.isAlone(o, false) {
		s.events.disrupt()
	}
	s.fleet.keepStopped(hosts)
	defer s.fleet.allowStart(hosts)
	s.terminate(hosts, nil, 2*time.Minute)
	s.fleet.kill(hosts)
	clean := false
	s.fleet.each(hosts, func(h *host) {
		configure(&h.cfg)
		clean = h.process != nil && h.process.err == nil
	})
	if clean && o.action.(rollingRestart).change == newDisk {
		removeAll(s.fleet.replaceDisks(hosts, noAssurance))
	}
}

// drain is "kvctl drain --leaders-only". It reports whether health has called the node safe to
// stop.
func (s *simulation) drain(name string) bool {
	var id uint64
	err := s.fleet.administer(func(ctx context.Context, a *admin.Client) error {
		members, err := a.Members(ctx)
		for _, m := range members {
			if m.GetNode().GetHost() == name && m.GetLive() {
				id = m.GetNode().GetNodeId()
				return a.Drain(ctx, id, admin.DrainOptions{LeadersOnly: true})
			}
		}
		return errors.Join(err, errors.New("not a member"))
	})
	safe := err == nil && s.fleet.awaitHealth(func(report health.Report) bool {
		return slices.ContainsFunc(report.Reasons, func(r health.Reason) bool {
			return slices.Equal(r.Nodes, []uint64{id}) && strings.Contains(r.Text, "it is safe to stop")
		})
	})
	s.logf("%s is drained and safe to stop: %t (%v)", name, safe, err)
	if !safe {
		_ = s.fleet.administer(func(ctx context.Context, a *admin.Client) error { // The node may be gone.
			return a.Drain(ctx, id, admin.DrainOptions{Undo: true})
		})
	}
	return safe
}

// A bucketFault affects the jobs' files, the cluster's state, or both.
type bucketFault struct {
	problem bucketProblem
	dirs    []string
}

func (f bucketFault) String() string { return fmt.Sprintf("the bucket %s for %v", f.problem, f.dirs) }

func (f bucketFault) run(s *simulation, o *occurrence) {
	defer s.bucket.inject(&f)()
	time.Sleep(o.length)
}

// A driveFault fills or hangs the drives on which nodes store large values.
type driveFault struct {
	hosts []string
	hangs bool
}

func (f driveFault) fault() faultfs.Fault {
	if f.hangs {
		return faultfs.Hung
	}
	return faultfs.Full
}

func (f driveFault) String() string {
	return fmt.Sprintf("the drives of %v are %s", f.hosts, f.fault())
}

func (f driveFault) run(s *simulation, o *occurrence) {
	set := func(fault faultfs.Fault) {
		s.fleet.each(f.hosts, func(h *host) {
			h.fault = fault
			h.drive.Set(fault)
		})
	}
	s.events.disrupt()
	set(f.fault())
	time.Sleep(o.length)
	set(faultfs.None)
}

// A clockSkew sets a host's clock wrong.
type clockSkew struct {
	host   string
	offset time.Duration
}

func (c clockSkew) String() string {
	return fmt.Sprintf("the clock of %s is off by %v", c.host, c.offset)
}

func (c clockSkew) run(s *simulation, o *occurrence) {
	offset := s.fleet.hosts[c.host].skew
	offset.Add(int64(c.offset))
	time.Sleep(o.length)
	offset.Add(-int64(c.offset))
}
