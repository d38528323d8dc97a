//go:build linux

package main

import (
	"bufio"
	"context"
	"fmt"
	"io"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"time"

	"github.com/kvd-io/kvd/internal/base/terminal"
	"github.com/kvd-io/kvd/internal/frontend/localcache"
)

const (
	// starterEnv tells a process that startInBackground is waiting at the other end of starterFD.
	starterEnv = "_KVD_STARTER"
	starterFD  = 3
	// readyReport is what a process reports instead of an error message.
	readyReport = "\n"
	// warningInterval is the time between looks at the log of a process that is starting.
	warningInterval = 250 * time.Millisecond
)

// startInBackground runs the current command again in its own session, and waits until that process is
// ready or has failed. Go cannot fork without exec.
func startInBackground(ctx context.Context, logFile, dir string, out io.Writer) error {
	self, err := os.Executable()
	if err != nil {
		return fmt.Errorf("locate the kvd executable: %w", err)
	}
	log, err := openLog(logFile, dir)
	if err != nil {
		return err
	}
	defer func() { _ = log.Close() }()
	logStart, _ := log.Seek(0, io.SeekEnd) // fails only if the log is not a regular file
	r, w, err := os.Pipe()
	if err != nil {
		return err
	}
	defer func() { _ = r.Close() }()
	cmd := exec.Command(self, os.Args[1:]...)
	cmd.Env = append(os.Environ(), starterEnv+"=1")
	cmd.Stderr = log
	cmd.ExtraFiles = []*os.File{w}
	cmd.SysProcAttr = &syscall.SysProcAttr{Setsid: true}
	err = cmd.Start()
	_ = w.Close()
	if err != nil {
		return fmt.Errorf("start the background process: %w", err)
	}
	defer context.AfterFunc(ctx, func() { _ = cmd.Process.Signal(os.Interrupt) })()
	report := awaitReport(r, out, log.Name(), logStart)
	if report == readyReport {
		fmt.Fprintf(out, "mounted %s; process %d logs to %s\n", dir, cmd.Process.Pid, log.Name())
		return nil
	}
	err = cmd.Wait()
	if report == "" {
		return fmt.Errorf("the background process ended (%v); see %s", err, log.Name())
	}
	if logFile == "" && logStart == 0 {
		_ = os.Remove(log.Name()) // the report says what the log would
	}
	return terminal.Lines(report)
}

// awaitReport returns what a starting process writes to r. Meanwhile it copies the warnings that follow an
// offset in the process's log, so that the user sees them as in the foreground.
func awaitReport(r io.Reader, out io.Writer, logFile string, offset int64) string {
	reported := make(chan string)
	go func() {
		report, _ := io.ReadAll(r) // a failure counts as no report
		reported <- string(report)
	}()
	for {
		select {
		case report := <-reported:
			copyWarnings(out, logFile, offset)
			return report
		case <-time.After(warningInterval):
			offset = copyWarnings(out, logFile, offset)
		}
	}
}

// copyWarnings copies the warnings that follow an offset in a log, and returns the offset at which to
// continue. It copies nothing if the log cannot be read back.
func copyWarnings(out io.Writer, logFile string, offset int64) int64 {
	info, err := os.Stat(logFile)
	if err != nil || !info.Mode().IsRegular() {
		return offset
	}
	log, err := os.Open(logFile)
	if err != nil {
		return offset
	}
	defer func() { _ = log.Close() }()
	for lines := bufio.NewScanner(io.NewSectionReader(log, offset, info.Size()-offset)); lines.Scan(); {
		if _, warning, ok := strings.Cut(lines.Text(), " level=WARN "); ok {
			fmt.Fprintln(out, "warning:", warning)
		}
	}
	return info.Size()
}

// openLog opens the named file, or by default one that is named after the mount point.
func openLog(name, dir string) (*os.File, error) {
	if name == "" {
		return openDefaultLog(dir)
	}
	log, err := os.OpenFile(name, os.O_WRONLY|os.O_CREATE|os.O_APPEND, 0o600)
	if err != nil {
		return nil, fmt.Errorf("open the log: %w; choose another file with --log-file", err)
	}
	return log, nil
}

// openDefaultLog opens the log for a mount point.
func openDefaultLog(dir string) (*os.File, error) {
	root, err := localcache.Root()
	if err != nil {
		return nil, err
	}
	abs, err := filepath.Abs(dir)
	if err != nil {
		return nil, err
	}
	if err := os.MkdirAll(localcache.LogDir(root), 0o700); err != nil {
		return nil, fmt.Errorf("open the log: %w; %s", err, localcache.DirRemedy)
	}
	log, err := localcache.OpenLog(defaultLog(root, abs))
	if err != nil {
		return nil, fmt.Errorf("open the log: %w; choose another file with --log-file", err)
	}
	return log, nil
}

// defaultLog returns the log of a background mount on an absolute path. The name of a long path keeps its end.
func defaultLog(root, point string) string {
	const maxName = 200
	name := url.PathEscape(point[1:])
	return filepath.Join(localcache.LogDir(root), name[max(0, len(name)-maxName):]+".log")
}

// A starter is the connection to a process that waits in startInBackground.
type starter struct{ pipe *os.File }

// inheritedStarter returns nil unless this process was started by startInBackground.
func inheritedStarter() *starter {
	if os.Getenv(starterEnv) == "" {
		return nil
	}
	syscall.CloseOnExec(starterFD)
	return &starter{os.NewFile(starterFD, "starter")}
}

// report tells the starter, if any, the outcome of starting. Only the first call has an effect.
func (s *starter) report(err error) {
	if s == nil {
		return
	}
	text := readyReport
	if err != nil {
		text = terminal.Message(err)
	}
	_, _ = s.pipe.WriteString(text) // the starter may be gone
	_ = s.pipe.Close()
}
