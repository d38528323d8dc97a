// Package checkpoint measures how long a job on one host waits for its checkpoints.
package checkpoint

import (
	"context"
	_ "embed"
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"runtime/debug"
	"strings"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/bench/internal/dataset"
	"github.com/kvd-io/kvd/bench/internal/harness"
	"github.com/kvd-io/kvd/test/framework/s3test"
)

//go:embed transfer.py
var transferScript string

const (
	boto3     = "boto3"
	connector = "s3torchconnector"
)

type benchmark struct {
	size            int64
	rounds, backlog int
}

// Command returns the command "bench checkpoint".
func Command() *cobra.Command {
	b := &benchmark{}
	cmd := &cobra.Command{Use: "checkpoint", Short: "How long does a checkpoint take, alone and beside other jobs?"}
	harness.SizeVar(cmd.Flags(), &b.size, "size", harness.GiB, "size of the large file")
	harness.CountVar(cmd.Flags(), &b.rounds, "rounds", 3, "number of measurements of the large file")
	harness.CountVar(cmd.Flags(), &b.backlog, "backlog", 2000, "number of files that another job writes beforehand")
	return harness.Command(cmd,
		harness.Scenario{Name: "large", Summary: "save and load one file from Python, against S3 clients", Run: b.large},
		harness.Scenario{Name: "jobs", Summary: "jobs and ranks that upload to the same bucket", Run: b.jobs})
}

// transfers moves one large file to and from a bucket.
type transfers struct {
	file     dataset.File
	path     string // of the local file
	contents *s3test.Memory
	bucket   *s3test.Server

	// These hold the seconds of each round.
	upload, download                      []float64 // with boto3
	connectorSave                         []float64
	save, saveAndFlush, restore, coldLoad []float64
	cpuPerGiB                             []float64
}

// boto3 uploads the file as a model, which kvd has therefore never seen. The others save it as a checkpoint.
const (
	modelDir      = "models/"
	checkpointDir = "runs/"
)

func (b *benchmark) large(ctx context.Context, r *harness.Run) error {
	if err := r.RequireDisk(); err != nil {
		return err
	}
	t := &transfers{file: dataset.File{Key: "model.pt", Size: b.size}, contents: new(s3test.Memory)}
	t.path = filepath.Join(r.Dir, t.file.Key)
	t.bucket = r.StartBucket(t.contents)
	if err := t.file.Create(r.Dir); err != nil {
		return err
	}
	// The bucket reuses its memory, so that only the first round pays for the first touch of its pages. In
	// a virtual machine that can cost more than the upload itself.
	defer debug.SetGCPercent(debug.SetGCPercent(-1))
	for range b.rounds {
		if err := t.withConnector(ctx, r); err != nil {
			return err
		}
		t.contents.Delete(checkpointDir + t.file.Key)
		runtime.GC()
		if err := r.Sub(func(r *harness.Run) error { return t.withBoto3(ctx, r) }); err != nil {
			return err
		}
		if err := r.Sub(func(r *harness.Run) error { return t.withKVD(ctx, r) }); err != nil {
			return err
		}
		t.contents.Delete(modelDir + t.file.Key)
		t.contents.Delete(checkpointDir + t.file.Key)
		runtime.GC()
	}
	compare := func(task string, kvd, baseline []float64) {
		r.Add(task, harness.KVD, "s", kvd...)
		r.Add(task, boto3, "s", baseline...)
	}
	compare("Save", t.save, t.upload)
	r.Add("Save", connector, "s", t.connectorSave...)
	compare("Save and flush", t.saveAndFlush, t.upload)
	r.Add("Save and flush", connector, "s", t.connectorSave...)
	compare("Restore in a new process", t.restore, t.download)
	compare("Load a file that only the bucket has", t.coldLoad, t.download)
	r.Add("CPU time of the nodes to save and flush", harness.KVD, "s per GiB", t.cpuPerGiB...)
	return nil
}

func (t *transfers) withBoto3(ctx context.Context, r *harness.Run) error {
	key := modelDir + t.file.Key
	upload, err := runScript(ctx, r, "upload", t.bucket.URL, harness.Bucket, key, t.path)
	if err != nil {
		return err
	}
	download, err := runScript(ctx, r, "download", t.bucket.URL, harness.Bucket, key, filepath.Join(r.Dir, "download"))
	if err != nil {
		return err
	}
	t.upload = append(t.upload, upload[0])
	t.download = append(t.download, download[0])
	return t.file.VerifyObject(t.contents, key)
}

func (t *transfers) withConnector(ctx context.Context, r *harness.Run) error {
	key := checkpointDir + t.file.Key
	save, err := runScript(ctx, r, "save_with_connector", t.bucket.URL, harness.BucketURL+"/"+key, t.path)
	if err != nil {
		return err
	}
	t.connectorSave = append(t.connectorSave, save[0])
	return t.file.VerifyObject(t.contents, key)
}

func (t *transfers) withKVD(ctx context.Context, r *harness.Run) error {
	nodes, err := r.StartKVD(ctx, "--store="+t.bucket.BucketURL(harness.Bucket))
	if err != nil {
		return err
	}
	run := func(function, dir string) ([]float64, error) {
		endpoints := strings.Join(nodes.Addresses, ",")
		return runScript(ctx, r, function, endpoints, harness.BucketURL+"/"+dir, t.file.Key, t.path)
	}
	var save []float64
	cpu, err := harness.CPUPerGiB(nodes.PIDs, t.file.Size, func() (err error) {
		save, err = run("save", checkpointDir)
		return err
	})
	if err != nil {
		return err
	}
	if err := t.file.VerifyObject(t.contents, checkpointDir+t.file.Key); err != nil {
		return err
	}
	restore, err := run("restore", checkpointDir)
	if err != nil {
		return err
	}
	coldLoad, err := run("load", modelDir)
	if err != nil {
		return err
	}
	t.save = append(t.save, save[0])
	t.saveAndFlush = append(t.saveAndFlush, save[1])
	t.restore = append(t.restore, restore[0])
	t.coldLoad = append(t.coldLoad, coldLoad[0])
	t.cpuPerGiB = append(t.cpuPerGiB, cpu)
	return nil
}

// runScript calls a function of transfer.py in a new process, and returns the seconds until the end of
// each of its steps.
func runScript(ctx context.Context, r *harness.Run, function string, args ...string) (seconds []float64, err error) {
	cmd := exec.CommandContext(ctx, r.Python, append([]string{"-c", transferScript, function}, args...)...)
	cmd.Stderr = os.Stderr
	out, err := cmd.Output()
	if err != nil {
		return nil, fmt.Errorf("%s from Python, which needs make python-env-bench: %w", function, err)
	}
	err = json.Unmarshal(out, &seconds)
	return seconds, err
}
