package doctor

import (
	"bufio"
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os/exec"
	"slices"
	"strings"
	"time"

	"github.com/kvd-io/kvd/internal/base/shellword"
)

const (
	// stopTimeout is the time that a script has to end after its standard input is closed.
	stopTimeout = 30 * time.Second
	// logTail is how many bytes of a failed program's messages a report keeps.
	logTail = 2000
)

// prelude keeps the settings and credentials of another cluster from the programs. Its argument is BinDir.
const prelude = `PATH=%s:$PATH
unset $(env | sed -n '/^KVD_RDMA_/d; s/^\(KVD_[A-Z0-9_]*\)=.*/\1/p') KVD_TOKEN
`

// A shell runs a script on a host. The caller must call wait or stop.
type shell struct {
	// stdin reaches the script's programs. Write to it only after one of them has printed something, since
	// the shell might otherwise take the input for more of the script.
	stdin io.Writer
	// stdout ends with the script's error if there is one, and otherwise with io.EOF.
	stdout *bufio.Reader
	cancel context.CancelFunc
}

// start passes a script to a shell on a host. The shell's standard input stays open until ctx is done. Unlike
// arguments, input needs no quoting that depends on the launcher.
func (s Site) start(ctx context.Context, host SiteHost, script string) *shell {
	ctx, cancel := context.WithCancel(ctx)
	stdout, stdoutWriter := io.Pipe()
	sh := &shell{stdin: io.Discard, stdout: bufio.NewReader(stdout), cancel: cancel}

	args := slices.Concat(s.Launcher[1:], []string{host.destination(), "sh"})
	cmd := exec.CommandContext(ctx, s.Launcher[0], args...)
	var stderr bytes.Buffer
	cmd.Stdout = stdoutWriter
	cmd.Stderr = &stderr
	cmd.WaitDelay = stopTimeout
	stdin, err := cmd.StdinPipe()
	if err == nil {
		cmd.Cancel = stdin.Close
		err = cmd.Start()
	}
	if err != nil {
		stdoutWriter.CloseWithError(err)
		return sh
	}
	sh.stdin = stdin
	_, _ = io.WriteString(stdin, fmt.Sprintf(prelude, quote(s.BinDir))+script) // Wait reports a launcher that failed
	go func() {
		err := cmd.Wait()
		if err != nil {
			// The error goes into a report, so it omits the launcher's arguments, which may include a password.
			messages := stderr.Bytes()[max(stderr.Len()-logTail, 0):]
			err = fmt.Errorf("%s: %w: %s", s.Launcher[0], err, bytes.TrimSpace(messages))
		}
		stdoutWriter.CloseWithError(err)
	}()
	return sh
}

// wait waits until the script ends, and returns the rest of its output.
func (sh *shell) wait() ([]byte, error) {
	defer sh.cancel()
	return io.ReadAll(sh.stdout)
}

// stop closes the script's standard input, and waits until it ends.
func (sh *shell) stop() {
	sh.cancel()
	_, _ = sh.wait()
}

// receive returns the next message that the script prints. It skips other output, such as a login script's.
func (sh *shell) receive() (StepMessage, error) {
	for {
		line, err := sh.stdout.ReadBytes('\n')
		if errors.Is(err, io.EOF) {
			return StepMessage{}, io.ErrUnexpectedEOF
		}
		if err != nil {
			return StepMessage{}, err
		}
		var m StepMessage
		start := bytes.IndexByte(line, '{')
		if start >= 0 && json.Unmarshal(line[start:], &m) == nil && m != (StepMessage{}) {
			return m, nil
		}
	}
}

// kvctlScript returns a script that runs kvctl.
func kvctlScript(args ...string) string { return "exec kvctl " + quote(args...) + "\n" }

// quote returns the words as a shell reads them.
func quote(words ...string) string {
	quoted := make([]string, len(words))
	for i, word := range words {
		quoted[i] = shellword.Quote(word)
	}
	return strings.Join(quoted, " ")
}
