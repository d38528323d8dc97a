package filesystem

import (
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"golang.org/x/sync/errgroup"
)

// These tests are also what the race detector sees of the package.

const (
	workers         = 4
	roundsPerWorker = 3
)

// onTwoHosts runs the rounds of all workers. Each is a process on one of two mounts.
func onTwoHosts(s *source, round func(m *mount, worker, round int) error) {
	mounts := []*mount{s.mount(withMaxAge(DefaultMaxAge(true))), s.mount()}
	var running errgroup.Group
	for worker := range workers {
		m := new(*mounts[worker%len(mounts)])
		m.caller, _ = startProcess(s.t)
		running.Go(func() error {
			for i := range roundsPerWorker {
				if err := round(m, worker, i); err != nil {
					return fmt.Errorf("worker %d, round %d: %w", worker, i, err)
				}
				// A stop or a restart makes these calls while requests are running.
				m.fs.BusyKeys()
				m.fs.DirtyKeys()
				m.fs.SaveDigests()
			}
			return nil
		})
	}
	require.NoError(s.t, running.Wait())
	for _, m := range mounts {
		m.requireNothingOpen()
	}
}

func TestConcurrentAppendsStayWholeAndInOrder(t *testing.T) {
	forEachWritable(t, func(t *testing.T, s *source) {
		s.put(contents{"log": ""})
		onTwoHosts(s, func(m *mount, worker, round int) error {
			return m.writeFile("log", appending, fmt.Sprintln(worker, round))
		})
		lines := make([]int, workers)
		for line := range strings.Lines(s.get("log")) {
			var worker, round int
			require.NoError(t, failure(fmt.Sscanln(line, &worker, &round)))
			require.Equal(t, lines[worker], round, "worker %d", worker)
			lines[worker]++
		}
		require.Equal(t, slices.Repeat([]int{roundsPerWorker}, workers), lines)
	})
}

func TestConcurrentIncrementsUnderALock(t *testing.T) {
	s := replicated(t)
	s.put(contents{"counter": "0"})
	onTwoHosts(s, func(m *mount, _, _ int) error {
		f, err := m.open("counter", updating)
		if err != nil {
			return err
		}
		lockErr := f.flock(writeLock)
		text, readErr := f.read()
		count, parseErr := strconv.Atoi(text)
		return errors.Join(lockErr, readErr, parseErr, f.write(strconv.Itoa(count+1)), f.close())
	})
	require.Equal(t, strconv.Itoa(workers*roundsPerWorker), s.get("counter"))
}

func TestConcurrentSavesAndListings(t *testing.T) {
	forEachWritable(t, func(t *testing.T, s *source) {
		want := contents{}
		for worker := range workers {
			s.put(contents{fmt.Sprintf("%d/config", worker): ""})
			want[fmt.Sprintf("%d/config", worker)] = ""
			for round := range roundsPerWorker {
				want[fmt.Sprintf("%d/step-%d/model", worker, round)] = "weights"
			}
		}
		onTwoHosts(s, func(m *mount, worker, round int) error {
			tmp := fmt.Sprintf("%d/tmp", worker)
			return errors.Join(
				m.mkdir(tmp),
				m.writeFile(tmp+"/model", exclusive, "weights"),
				m.rename(tmp, fmt.Sprintf("%d/step-%d", worker, round)),
				failure(m.list(".")),
				failure(m.list(strconv.Itoa(worker))),
			)
		})
		require.Equal(t, want, s.all())
	})
}
