//go:build e2e

package e2e

import (
	"bufio"
	"fmt"
	"go/ast"
	"go/parser"
	"go/token"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"
	"unicode/utf8"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/kvd-io/kvd/test/framework/fakeverbs"
	"github.com/kvd-io/kvd/test/framework/s3test"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

const terminalColumns = 80

// openTerminal returns the two ends of a new pseudo-terminal. A program writes to tty, and screen yields
// what the program has written.
func openTerminal(t *testing.T) (screen, tty *os.File) {
	screen, err := os.OpenFile("/dev/ptmx", os.O_RDWR|unix.O_NOCTTY, 0)
	require.NoError(t, err)
	fd := int(screen.Fd())
	require.NoError(t, unix.IoctlSetPointerInt(fd, unix.TIOCSPTLCK, 0))
	require.NoError(t, unix.IoctlSetWinsize(fd, unix.TIOCSWINSZ, &unix.Winsize{Row: 24, Col: terminalColumns}))
	number, err := unix.IoctlGetUint32(fd, unix.TIOCGPTN)
	require.NoError(t, err)
	tty, err = os.OpenFile(fmt.Sprint("/dev/pts/", number), os.O_RDWR|unix.O_NOCTTY, 0)
	require.NoError(t, err)
	return screen, tty
}

// A terminalSession runs commands on a host, each in a terminal, and checks that their output fits.
type terminalSession struct {
	t     *testing.T
	host  debianHost
	shown strings.Builder // the output of all commands
}

// run returns what a script has printed. It ignores the exit code, since errors must fit too.
func (s *terminalSession) run(script string) string { return s.runUntil(script, nil) }

// runUntil is like run, but interrupts the script once it prints a line that matches last.
func (s *terminalSession) runUntil(script string, last *regexp.Regexp) string {
	screen, tty := openTerminal(s.t)
	defer func() { _ = screen.Close() }()
	cmd := exec.Command("env", s.host.envArgs(script)...)
	cmd.Stdout = tty
	cmd.Stderr = tty
	require.NoError(s.t, s.host.Start(cmd))
	require.NoError(s.t, tty.Close())
	watchdog := time.AfterFunc(2*startTimeout, func() { _ = cmd.Process.Kill() })

	var output strings.Builder
	for lines := bufio.NewScanner(screen); lines.Scan(); { // reading fails once the script has exited
		line := lines.Text()
		fmt.Fprintln(&output, line)
		for frame := range strings.SplitSeq(line, "\r") { // a progress bar redraws its line
			assert.LessOrEqual(s.t, utf8.RuneCountInString(frame), terminalColumns, "%s printed:\n%s", script, frame)
		}
		if last != nil && last.MatchString(line) {
			require.NoError(s.t, cmd.Process.Signal(os.Interrupt))
		}
	}
	_ = cmd.Wait()
	require.True(s.t, watchdog.Stop(), "%s hung:\n%s", script, &output)
	s.t.Logf("$ %s\n%s", script, &output)
	s.shown.WriteString(output.String())
	return output.String()
}

// await repeats a script until its output matches a pattern.
func (s *terminalSession) await(script, pattern string) {
	awaitWithin(s.t, waitTimeout, time.Second, script+" prints "+pattern, func() error {
		if output := s.run(script); !regexp.MustCompile(pattern).MatchString(output) {
			return fmt.Errorf("it printed:\n%s", output)
		}
		return nil
	})
}

// TestCommandsFitATerminal runs each command that prints a table, on a cluster with long names and a node
// that is down. If it reports that a table was never printed, add a command that prints the table.
func TestCommandsFitATerminal(t *testing.T) {
	testutil.Slow(t)
	const (
		dataset = "s3://my-bucket/datasets/vision/imagenet-21k/winter-2021-release/train"
		runs    = "s3://my-bucket/experiments/vit-huge/checkpoints"
	)
	var names []string
	for i := range 3 {
		names = append(names, fmt.Sprintf("gpu-node-%03d.rack-12.training.eu-west-1.example.com", i+1))
	}
	bucket := &s3test.Memory{}
	bucket.Put(strings.TrimPrefix(dataset, "s3://my-bucket/")+"/n01440764/n01440764_10026.JPEG", make([]byte, 20<<20))
	hosts := newDebianHosts(t, bucket, names...)
	_, err := hosts[0].try("kvctl cert node " + strings.Join(names, " "))
	require.NoError(t, err)
	var kills []func()
	for _, h := range hosts {
		kills = append(kills, h.startNode(t, "kvd start --data-dir /var/lib/kvd --credentials certs/node --listen :7400 "+
			"--advertise $(hostname) --bootstrap-expect 3 --shards 4 --no-auto-balance --arena-size 128MiB "+
			"--store s3://my-bucket --join "+strings.Join(names, ",")))
	}
	operator := hosts[0]
	operator.env = slices.Concat(operator.env, []string{
		"KVD_ENDPOINTS=" + names[0] + ":7400," + names[1] + ":7400", "KVD_CA=certs/ca.crt", "KVD_TOKEN_FILE=certs/root.token",
	})
	s := &terminalSession{t: t, host: operator}
	s.await("kvctl cluster health", "^healthy")

	// These tables need all nodes.
	s.await("for shard in 1 2 3 4; do kvctl cluster transfer $shard 1; done; kvctl cluster rebalance --dry-run", "REASON")
	s.run("kvctl bench --duration 20ms")
	// The table of assumptions needs a trial, so this launcher answers every step with one.
	s.run(`echo "echo '{\"check\": {\"reached\": true, \"words\": {\"trials\": 1}}}'" >launcher; ` +
		"kvctl bench --launcher 'sh launcher' --hosts " + names[0])

	kills[2]()
	s.await("kvctl cluster health", "^degraded")
	for _, line := range []string{
		"namespace create imagenet-21k-winter-2021 --origin " + dataset + " --memory-quota 1TiB",
		"token create vision-team-nightly-training --expires 30d --file job.token --grant " + runs + ":read,write",
		"warm " + dataset, "tag " + dataset + " before-the-relabeling-of-october", "revisions " + dataset,
		"jobs " + dataset, "ls " + dataset, "ls -l " + dataset,
		"stat " + dataset + "/n01440764/n01440764_10026.JPEG",
		"get -v --file sample " + dataset + "/n01440764/n01440764_10026.JPEG",
		"put sessions/2027-01-04/a-key-that-expires hello --ttl 1h", "ls -l",
		"get -v --transport verbs sessions/2027-01-04/a-key-that-expires",
		"token ls", "namespace rotate-keys default --timeout 2s", "backup saved", "restore --dry-run saved",
		"cluster members", "cluster shards", "cluster verify --timeout 20s", "doctor --reads 10",
		"--token-file job.token status", "--token-file job.token ls", "ls s3://my-buckte/data",
		"put " + runs + "/step-1000/model.pt weights",
	} {
		s.run("kvctl " + line)
	}
	operator.origin.SetFaults(s3test.Faults{ReadOnly: true})
	s.run("KVD_WAIT_FOR_UPLOADS=0 kvctl -n " + runs + " put step-2000/model.pt weights")
	operator.startNode(t, "kvctl -n imagenet-21k-winter-2021 wait never")
	s.await("kvctl status", `(?s)CLIENT.*unreachable.*blocked`)
	s.run("kvctl namespace ls")
	s.run("kvd status")

	s.host = hosts[2]
	require.Contains(t, s.runUntil("exec kvd dev --nodes 5 --memory 512MiB", regexp.MustCompile("Ctrl-C")), "is up")
	s.host.env = slices.Concat(s.host.env, fakeverbs.New(t).AddHost(fakeverbs.Rails(2)...).Env())
	s.run("kvctl doctor --local")

	for position, header := range tableHeaders(t) {
		assert.True(t, header.MatchString(s.shown.String()), "no command has printed the table at %s", position)
	}
}

// tableHeaders finds each table in the source code of kvd's programs. It returns a pattern for each table's
// header line, by the position of the table in the source code.
func tableHeaders(t *testing.T) map[string]*regexp.Regexp {
	headers := map[string]*regexp.Regexp{}
	positions := token.NewFileSet()
	visit := func(path string, _ fs.DirEntry, err error) error {
		if err != nil || !strings.HasSuffix(path, ".go") || strings.HasSuffix(path, "_test.go") {
			return err
		}
		file, err := parser.ParseFile(positions, path, nil, parser.SkipObjectResolution)
		if err != nil {
			return err
		}
		imports := func(suffix string) bool {
			return slices.ContainsFunc(file.Imports, func(spec *ast.ImportSpec) bool {
				return strings.HasSuffix(spec.Path.Value, suffix+`"`)
			})
		}
		// kvd status aligns a list that has no header.
		mayAlign := strings.HasSuffix(path, "base/terminal/table.go") || strings.HasSuffix(path, "cmd/kvd/local.go")
		assert.True(t, mayAlign || (!imports("/table") && !imports("/tabwriter")),
			"%s must print its tables with package terminal", path)
		for node := range ast.Preorder(file) {
			if call, ok := node.(*ast.CallExpr); ok && calledName(call) == "Table" && imports("/terminal") {
				headers[positions.Position(call.Pos()).String()] = headerPattern(t, call.Args)
			}
		}
		return nil
	}
	for _, dir := range []string{"cmd", "internal"} {
		require.NoError(t, filepath.WalkDir(filepath.Join(moduleRoot, dir), visit))
	}
	require.NotEmpty(t, headers)
	return headers
}

// calledName returns the name of the method or imported function that a call invokes.
func calledName(call *ast.CallExpr) string {
	if selector, ok := call.Fun.(*ast.SelectorExpr); ok {
		return selector.Sel.Name
	}
	return ""
}

// headerPattern returns a pattern for the header of the given columns. A column to which Wide or If was
// applied may be missing.
func headerPattern(t *testing.T, columns []ast.Expr) *regexp.Regexp {
	const advice = `declare each column in the call of Table, as in terminal.Text("NAME")`
	pattern := "(?m)^ *"
	for _, column := range columns {
		call, ok := column.(*ast.CallExpr)
		require.True(t, ok, advice)
		quantifier := ""
		for calledName(call) == "Wide" || calledName(call) == "If" {
			quantifier = "?"
			call, ok = call.Fun.(*ast.SelectorExpr).X.(*ast.CallExpr)
			require.True(t, ok, advice)
		}
		literal, ok := call.Args[0].(*ast.BasicLit)
		require.True(t, ok, advice)
		header, err := strconv.Unquote(literal.Value)
		require.NoError(t, err)
		pattern += "(" + regexp.QuoteMeta(header) + " *)" + quantifier
	}
	return regexp.MustCompile(pattern + "$")
}
