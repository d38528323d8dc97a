package doctor

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"os/exec"
	"slices"
	"strings"
	"time"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/shellword"
)

// A Site is a set of hosts that have no cluster.
type Site struct {
	// Hosts lists the hosts as HOST or HOST:PORT. A node uses that port and the next two.
	Hosts []string
	// Launcher runs a program on a host when it is followed by the host's name and the program, as ssh does.
	Launcher []string
	// BinDir is searched for kvd and kvctl before each host's PATH, since hosts often share a file system.
	BinDir string
	// Flags are passed to "kvctl bench" on each host.
	Flags []string
	// Progress is told of each step as it begins.
	Progress func(step string)
}

// A SiteReport holds what each host of a Site found.
type SiteReport struct {
	Hosts []Report `json:"hosts"`
	// Errors says why the cluster did not start or keep running, or why a host has no report.
	Errors []string `json:"errors,omitempty"`
}

// Healthy reports whether every host was tested, and none found a problem.
func (r *SiteReport) Healthy() bool {
	return len(r.Errors) == 0 && !slices.ContainsFunc(r.Hosts, func(host Report) bool { return !host.Healthy })
}

const (
	// defaultPort leaves the usual one to a cluster that may be running.
	defaultPort  = "7450"
	startTimeout = 2 * time.Minute
	// stopTimeout exceeds the time that a node may take to stop.
	stopTimeout = 30 * time.Second
	// logTail is how many bytes of a failed program's messages a report keeps.
	logTail = 2000
)

// prelude keeps the settings and credentials of another cluster from the programs. Its argument is BinDir.
const prelude = `PATH=%s:$PATH
unset $(env | sed -n '/^KVD_RDMA_/d; s/^\(KVD_[A-Z0-9_]*\)=.*/\1/p') KVD_TOKEN
`

// nodeScript runs a node until standard input is closed, which also happens if kvctl or the launcher is
// killed. The braces make the shell read all of it first. Its argument is the node's flags. The node does
// not prefault its memory, which would compete with the measurements.
const nodeScript = `{
dir=$(mktemp -d) || exit
kvd start --data-dir "$dir/data" --shm-dir "$dir/shm" --memory 2GiB --shards 8 --http-listen off \
	--prefault=false --log-level warn %s </dev/null &
node=$!
exec 3<&0
{ cat <&3; kill $node; } >/dev/null 2>&1 &
watcher=$!
wait $node
status=$?
kill $watcher 2>/dev/null
rm -rf "$dir"
exit $status
}
`

// Examine starts a temporary cluster with a node on each host, tests one host at a time as its client, and
// removes the cluster. The cluster has only test data, and no authentication.
func (s Site) Examine(ctx context.Context) *SiteReport {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	s.Progress("starting a node on each host")
	stopped := make(chan struct{})
	for _, endpoint := range s.endpoints() {
		go func() {
			cancel(s.runNode(ctx, endpoint))
			stopped <- struct{}{}
		}()
	}

	r := &SiteReport{}
	err := s.awaitCluster(ctx)
	for _, endpoint := range s.endpoints() {
		if err != nil || ctx.Err() != nil {
			break
		}
		if host, err := s.examineHost(ctx, hostOf(endpoint)); err != nil {
			r.Errors = append(r.Errors, err.Error())
		} else {
			r.Hosts = append(r.Hosts, host)
		}
	}
	if ctx.Err() != nil {
		err = context.Cause(ctx)
	}
	if err != nil {
		r.Errors = append(r.Errors, err.Error())
	}

	s.Progress("removing the nodes")
	cancel(nil)
	for range s.Hosts {
		<-stopped
	}
	return r
}

func (s Site) endpoints() []string {
	endpoints := slices.Clone(s.Hosts)
	for i, host := range endpoints {
		if _, _, err := net.SplitHostPort(host); err != nil {
			endpoints[i] = net.JoinHostPort(host, defaultPort)
		}
	}
	return endpoints
}

func hostOf(endpoint string) string {
	host, _, _ := net.SplitHostPort(endpoint)
	return host
}

// runNode runs a node until ctx is done. It returns why the node ended.
func (s Site) runNode(ctx context.Context, endpoint string) error {
	host, port, _ := net.SplitHostPort(endpoint)
	replicas := "3"
	if len(s.Hosts) < 3 {
		replicas = "1"
	}
	flags := quote("--listen", ":"+port, "--advertise", endpoint, "--replication", replicas,
		"--join", strings.Join(s.endpoints(), ","), "--bootstrap-expect", fmt.Sprint(len(s.Hosts)))
	_, err := s.run(ctx, host, fmt.Sprintf(nodeScript, flags))
	if err == nil {
		return fmt.Errorf("run a node on %s: it stopped", host)
	}
	return fmt.Errorf("run a node on %s: %w", host, err)
}

// awaitCluster returns once every node takes writes; one that is still starting would be reported as a problem.
// It asks from the first host, because this one may not be on the hosts' network.
func (s Site) awaitCluster(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, startTimeout)
	defer cancel()
	for waiting := s.endpoints(); len(waiting) > 0; {
		put := "exec kvctl " + quote("--endpoints", waiting[0], "put", "started", "yes") + "\n"
		_, err := s.run(ctx, hostOf(s.endpoints()[0]), put)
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

func (s Site) examineHost(ctx context.Context, host string) (Report, error) {
	s.Progress("testing " + host)
	args := append([]string{"--endpoints", strings.Join(s.endpoints(), ","), "-o", "json", "bench"}, s.Flags...)
	out, err := s.run(ctx, host, "exec kvctl "+quote(args...)+"\n")

	// kvctl also fails if it has found problems, which are then in its output. A login script may have
	// printed something before it.
	var r Report
	start := max(bytes.IndexByte(out, '{'), 0)
	if decodeErr := json.Unmarshal(out[start:], &r); decodeErr != nil {
		return Report{}, fmt.Errorf("run kvctl bench on %s: %w", host, errors.Join(err, decodeErr))
	}
	r.Host.Name = host
	return r, nil
}

// run passes a script to a shell on a host, and returns its output. The shell's standard input stays open
// until ctx is done. Unlike arguments, input needs no quoting that depends on the launcher.
func (s Site) run(ctx context.Context, host, script string) ([]byte, error) {
	args := slices.Concat(s.Launcher[1:], []string{host, "sh"})
	cmd := exec.CommandContext(ctx, s.Launcher[0], args...)
	var stdout, stderr bytes.Buffer
	cmd.Stdout = &stdout
	cmd.Stderr = &stderr
	stdin, err := cmd.StdinPipe()
	if err != nil {
		return nil, err
	}
	cmd.Cancel = stdin.Close
	cmd.WaitDelay = stopTimeout
	if err := cmd.Start(); err != nil {
		return nil, err
	}
	_, _ = io.WriteString(stdin, fmt.Sprintf(prelude, quote(s.BinDir))+script) // Wait reports a launcher that failed
	if err := cmd.Wait(); err != nil {
		messages := stderr.Bytes()[max(stderr.Len()-logTail, 0):]
		return stdout.Bytes(), fmt.Errorf("%s: %w: %s", quote(cmd.Args...), err, bytes.TrimSpace(messages))
	}
	return stdout.Bytes(), nil
}

// quote returns the words as a shell reads them.
func quote(words ...string) string {
	quoted := make([]string, len(words))
	for i, word := range words {
		quoted[i] = shellword.Quote(word)
	}
	return strings.Join(quoted, " ")
}
