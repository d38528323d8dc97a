package calls

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
)

// inPython starts two of the tools in python/tools/bench_calls.py.
func inPython(kvdName, baselineName string) func(context.Context, *testbed) (kvd, baseline tool, err error) {
	return func(ctx context.Context, bed *testbed) (kvd, baseline tool, err error) {
		if kvd, err = startPython(ctx, bed, kvdName); err != nil {
			return nil, nil, err
		}
		baseline, err = startPython(ctx, bed, baselineName)
		return kvd, baseline, err
	}
}

func startPython(ctx context.Context, bed *testbed, name string) (tool, error) {
	cmd := exec.CommandContext(ctx, bed.Python, "python/tools/bench_calls.py", name, rootURL, bed.bucket.URL)
	cmd.Stderr = os.Stderr
	stdin, inErr := cmd.StdinPipe()
	stdout, outErr := cmd.StdoutPipe()
	if err := errors.Join(inErr, outErr, cmd.Start()); err != nil {
		return nil, fmt.Errorf("start Python, which needs make python-env-bench: %w", err)
	}
	bed.Cleanup(func() {
		_ = stdin.Close()
		_ = cmd.Wait()
	})
	jobs := json.NewEncoder(stdin)
	replies := json.NewDecoder(stdout)
	return func(ctx context.Context, j job) error {
		defer context.AfterFunc(ctx, func() { _ = cmd.Process.Kill() })()
		var failure string
		if err := errors.Join(jobs.Encode(j), replies.Decode(&failure)); err != nil {
			return fmt.Errorf("call %s in Python: %w; see stderr for the cause", name, errors.Join(err, ctx.Err()))
		}
		if failure != "" {
			return errors.New(failure)
		}
		return nil
	}, nil
}
