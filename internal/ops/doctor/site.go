package doctor

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/ops/bench"
	"github.com/kvd-io/kvd/internal/ops/rdmacheck"
)

// A Site is a set of hosts that have no cluster.
type Site struct {
	// Hosts has an entry for each node, and must not be empty.
	Hosts []SiteHost
	// Launcher runs a program on a host when it is followed by [USER@]HOST and the program, as ssh does.
	Launcher []string
	// BinDir is searched for kvd and kvctl before each host's PATH, since hosts often share a file system.
	BinDir string
	// Flags are passed to "kvctl bench" and to StepCommand on each host.
	Flags []string
	// Progress is told of each step as it begins.
	Progress func(step string)
}

// A Site runs its steps on the hosts as "kvctl StepCommand STEP ADDRESS". Each prints lines of StepMessage.
const (
	StepCommand = "bench-step"
	// StepServe runs rdmacheck.Serve at ADDRESS, until its standard input is closed.
	StepServe = "serve"
	// StepRead runs rdmacheck.Run against the server at ADDRESS.
	StepRead = "read"
	// StepFailover runs bench.RunFailover on the cluster at ADDRESS, which is a list.
	StepFailover = "failover"
)

// A StepMessage is a line of a step's output. Exactly one field is set.
type StepMessage struct {
	// Listening says that StepServe has bound all ports of a node.
	Listening bool `json:"listening,omitempty"`
	// Check holds the results of StepRead so far, and replaces earlier ones. The step sends them when it finds
	// a violation, since Ctrl-C also kills the launcher, and again at its end, even if it then fails.
	Check *rdmacheck.Results `json:"check,omitempty"`
	// Kill is the address of a node that StepFailover wants killed. A line on its standard input confirms that.
	Kill string `json:"kill,omitempty"`
	// Failover is the result of StepFailover.
	Failover *bench.Failover `json:"failover,omitempty"`
}

// A SiteReport holds what each host of a Site found.
type SiteReport struct {
	// Assumptions summarizes Checks.
	Assumptions []Assumption `json:"assumptions"`
	Checks      []Check      `json:"checks"`
	// Untested lists the cards that Assumptions says nothing about.
	Untested []UntestedCard `json:"untested_cards,omitempty"`
	// Failover is nil if there are too few nodes to kill one, or if there is an error.
	Failover *bench.Failover `json:"failover,omitempty"`
	// Findings holds the problems with Failover. Each of Hosts has its own findings.
	Findings []Finding `json:"findings,omitempty"`
	Hosts    []Report  `json:"hosts"`
	// Errors says why the cluster did not start or keep running, or why a step has no result.
	Errors []string `json:"errors,omitempty"`
}

// evaluate derives Assumptions and Findings from the collected facts.
func (r *SiteReport) evaluate() {
	r.Assumptions = summarize(r.Checks, r.Hosts)
	r.Untested = untestedCards(r.Checks, r.Hosts)
	if unlisted := r.hostsWithoutReport(); len(unlisted) > 0 {
		for i := range r.Assumptions {
			if a := &r.Assumptions[i]; a.Verdict == Passed {
				a.Verdict = NotExercised
				a.Detail = "The trials may have left out cards of " + strings.Join(unlisted, ", ") + "."
			}
		}
	}
	var out findings
	if r.Failover != nil && r.Failover.Requested == transportVerbs {
		out.fallback("get during a failover", r.Failover.Traffic, Problem, Requirements{})
	}
	r.Findings = out
}

// hostsWithoutReport returns the hosts whose cards are unknown, because the run has failed or was interrupted.
func (r *SiteReport) hostsWithoutReport() []string {
	var names []string
	for _, c := range r.Checks {
		reported := slices.ContainsFunc(r.Hosts, func(host Report) bool { return host.Host.Name == c.Reader })
		if !reported && !slices.Contains(names, c.Reader) {
			names = append(names, c.Reader)
		}
	}
	return names
}

// Violated reports whether some trial has violated an assumption.
func (r *SiteReport) Violated() bool {
	return slices.ContainsFunc(r.Assumptions, func(a Assumption) bool { return a.Verdict == Failed })
}

// Healthy reports whether every host was tested, no step found a problem, and no assumption was violated.
func (r *SiteReport) Healthy() bool {
	hasProblem := slices.ContainsFunc(r.Hosts, func(host Report) bool { return !host.Healthy }) ||
		slices.ContainsFunc(r.Findings, func(f Finding) bool { return f.Level == Problem })
	return len(r.Errors) == 0 && !hasProblem && !r.Violated()
}

func (r *SiteReport) addError(err error) {
	if err != nil {
		r.Errors = append(r.Errors, err.Error())
	}
}

const (
	startTimeout = 2 * time.Minute
	// failoverNodes is the size of the smallest cluster that survives the loss of a node.
	failoverNodes = 3
)

// nodeScript runs a node, and kills it when standard input is closed, which also happens if kvctl or the
// launcher is killed. The braces make the shell read all of it first. Its argument is the node's flags. The
// node does not prefault its memory, which would compete with the measurements.
const nodeScript = `{
dir=$(mktemp -d) || exit
kvd start --data-dir "$dir/data" --shm-dir "$dir/shm" --memory 2GiB --shards 8 --http-listen off \
	--insecure --prefault=false --log-level warn %s </dev/null &
node=$!
exec 3<&0
{ cat <&3; kill -KILL $node; } >/dev/null 2>&1 &
watcher=$!
wait $node
status=$?
kill $watcher 2>/dev/null
rm -rf "$dir"
exit $status
}
`

// Examine tests kvd's assumptions on the hosts' RDMA devices. It then starts a temporary cluster with a node
// on each host, tests one host at a time as its client, tests a failover, and removes the cluster. The cluster
// has only test data, and no authentication.
//
// The first step listens on the ports of every node, and connects to each node's address from another host.
// No node starts unless both succeed. So if an address leads to a running cluster, whether directly or through
// address translation, no node joins that cluster and no client writes to it.
//
// If ctx is canceled, the report has the results so far.
func (s Site) Examine(ctx context.Context) *SiteReport {
	r := &SiteReport{Checks: []Check{}, Hosts: []Report{}}
	errs := s.checkAssumptions(ctx, r)
	if len(errs) == 0 {
		errs = []error{s.examineCluster(ctx, r)}
	}
	if ctx.Err() != nil {
		errs = []error{errIncomplete} // the steps' own errors are only consequences
	}
	for _, err := range errs {
		r.addError(err)
	}
	r.evaluate()
	return r
}

var errIncomplete = errors.New("the run was interrupted, so its results are incomplete")

// checkAssumptions has each host read the memory of the next one, so that every host's devices act as both
// initiator and target. It returns errors only if no node may start: because hosts cannot listen, a host is
// not reached at its address, or ctx is done.
func (s Site) checkAssumptions(ctx context.Context, r *SiteReport) []error {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	limit := time.AfterFunc(startTimeout, func() { cancel(fmt.Errorf("the host did not answer within %v", startTimeout)) })
	defer limit.Stop()
	errs := make([]error, len(s.Hosts))
	var listening sync.WaitGroup
	for i, host := range s.Hosts {
		server := s.start(ctx, host, s.stepScript(StepServe, host.listenAddress()))
		defer server.stop()
		listening.Go(func() {
			if _, err := server.receive(); err != nil {
				errs[i] = fmt.Errorf("listen at %s: %w", host.endpoint(), cmp.Or(context.Cause(ctx), err))
			}
		})
	}
	listening.Wait()
	limit.Stop()
	errs = slices.DeleteFunc(errs, func(err error) bool { return err == nil })
	if len(errs) > 0 {
		return errs
	}

	// All checks are listed first, so that a check that never runs counts as one without trials.
	targets := slices.Concat(s.Hosts[1:], s.Hosts[:1])
	for i, host := range s.Hosts {
		r.Checks = append(r.Checks, Check{Reader: host.Name, Target: targets[i].Name})
	}
	for i, host := range s.Hosts {
		check := &r.Checks[i]
		s.Progress("testing READs from " + check.path())
		var err error
		check.Results, err = s.read(ctx, host, targets[i])
		switch {
		case ctx.Err() != nil:
			return []error{context.Cause(ctx)}
		case !check.Reached:
			return []error{fmt.Errorf("reach the check's own process at %s from %s: %w; no node was started, "+
				"because that address may lead to another cluster; check that no firewall blocks the port, and give "+
				"--hosts the addresses at which the hosts reach each other",
				targets[i].endpoint(), host.Name, cmp.Or(err, kvd.ErrUnavailable))}
		case err != nil:
			r.addError(fmt.Errorf("test READs from %s: %w", check.path(), err))
		}
	}
	return nil
}

// read runs StepRead, and returns its last results even if it fails.
func (s Site) read(ctx context.Context, reader, target SiteHost) (rdmacheck.Results, error) {
	step := s.start(ctx, reader, s.stepScript(StepRead, target.endpoint()))
	defer step.stop()
	var results rdmacheck.Results
	for {
		m, err := step.receive()
		if errors.Is(err, io.ErrUnexpectedEOF) && results.Reached {
			return results, nil // the step has exited successfully
		}
		if err != nil {
			return results, err
		}
		if m.Check != nil {
			results = *m.Check
		}
	}
}

// examineCluster returns an error if the cluster does not start or keep running, or if the failover fails.
func (s Site) examineCluster(ctx context.Context, r *SiteReport) error {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	s.Progress("starting a node on each host")
	killers := map[string]func(){} // by endpoint
	for _, host := range s.Hosts {
		kill := s.startNode(ctx, host, cancel)
		defer kill()
		killers[host.endpoint()] = kill
	}

	err := s.awaitCluster(ctx)
	for _, host := range s.Hosts {
		if err != nil || ctx.Err() != nil {
			break
		}
		if report, err := s.examineHost(ctx, host); err == nil {
			r.Hosts = append(r.Hosts, report)
		} else if ctx.Err() == nil {
			r.addError(err)
		}
	}
	if len(r.Hosts) >= failoverNodes {
		r.Failover, err = s.failOver(ctx, r.Hosts[0], killers)
	}
	if ctx.Err() != nil {
		err = context.Cause(ctx)
	}
	s.Progress("removing the nodes")
	cancel(nil)
	return err
}

func (s Site) endpoints() []string {
	endpoints := make([]string, len(s.Hosts))
	for i, host := range s.Hosts {
		endpoints[i] = host.endpoint()
	}
	return endpoints
}

// stepScript returns a script that runs a step. The given flags override s.Flags.
func (s Site) stepScript(step, address string, flags ...string) string {
	return kvctlScript(slices.Concat([]string{StepCommand, step, address}, s.Flags, flags)...)
}

// startNode runs a node until ctx is done or kill is called, and calls failed if it ends before that. The
// function kill waits until the node is dead, and may be called more than once.
func (s Site) startNode(ctx context.Context, host SiteHost, failed func(error)) (kill func()) {
	replicas := "3"
	if len(s.Hosts) < failoverNodes {
		replicas = "1"
	}
	flags := quote("--listen", host.listenAddress(), "--advertise", host.endpoint(), "--replication", replicas,
		"--join", strings.Join(s.endpoints(), ","), "--bootstrap-expect", fmt.Sprint(len(s.Hosts)))
	ctx, cancel := context.WithCancel(ctx)
	dead := make(chan struct{})
	go func() {
		defer close(dead)
		_, err := s.start(ctx, host, fmt.Sprintf(nodeScript, flags)).wait()
		if err == nil {
			err = errors.New("it stopped")
		}
		if ctx.Err() == nil {
			failed(fmt.Errorf("run a node on %s: %w", host.Name, err))
		}
	}()
	return func() {
		cancel()
		<-dead
	}
}

// awaitCluster returns once every node takes writes; one that is still starting would be reported as a problem.
// It asks from the first host, because this one may not be on the hosts' network.
func (s Site) awaitCluster(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, startTimeout)
	defer cancel()
	for waiting := s.endpoints(); len(waiting) > 0; {
		put := kvctlScript("--endpoints", waiting[0], "put", "started", "yes")
		_, err := s.start(ctx, s.Hosts[0], put).wait()
		if err == nil {
			waiting = waiting[1:]
			continue
		}
		select {
		case <-time.After(time.Second):
		case <-ctx.Done():
			return fmt.Errorf("start a cluster: %w; check that the hosts reach each other at %s, and the next two ports",
				kvd.ErrUnavailable, strings.Join(s.endpoints(), ", "))
		}
	}
	return nil
}

func (s Site) examineHost(ctx context.Context, host SiteHost) (Report, error) {
	s.Progress("testing " + host.Name)
	args := append([]string{"--endpoints", strings.Join(s.endpoints(), ","), "-o", "json", "bench"}, s.Flags...)
	out, err := s.start(ctx, host, kvctlScript(args...)).wait()

	// kvctl also fails if it has found problems, which are then in its output. A login script may have
	// printed something before it.
	var r Report
	start := max(bytes.IndexByte(out, '{'), 0)
	if decodeErr := json.Unmarshal(out[start:], &r); decodeErr != nil {
		return Report{}, fmt.Errorf("run kvctl bench on %s: %w", host.Name, errors.Join(err, decodeErr))
	}
	r.Host.Name = host.Name
	return r, nil
}

// failOver verifies the gets of a host during a failover. It can kill only the nodes that this run has started.
func (s Site) failOver(ctx context.Context, client Report, killers map[string]func()) (*bench.Failover, error) {
	s.Progress("moving leaders and killing a node")
	var flags []string
	overVerbs := func(v bench.Verification) bool { return v.Requested == transportVerbs }
	if client.Bench != nil && slices.ContainsFunc(client.Bench.Verifications, overVerbs) {
		flags = []string{"--transport", transportVerbs} // also for the node on the client's own host
	}
	i := slices.IndexFunc(s.Hosts, func(h SiteHost) bool { return h.Name == client.Host.Name })
	step := s.start(ctx, s.Hosts[i], s.stepScript(StepFailover, strings.Join(s.endpoints(), ","), flags...))
	defer step.stop()
	for {
		m, err := step.receive()
		if err != nil {
			return nil, fmt.Errorf("verify gets on %s during a failover: %w", client.Host.Name, err)
		}
		if m.Failover != nil {
			return m.Failover, nil
		}
		kill, ok := killers[m.Kill]
		if !ok {
			return nil, fmt.Errorf("kill the node at %q: it is not one of the temporary nodes", m.Kill)
		}
		kill()
		fmt.Fprintln(step.stdin) // receive reports a step that has ended
	}
}
