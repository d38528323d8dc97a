package history

import (
	"fmt"
	"strings"
)

// A job keeps its checkpoints in a directory under CheckpointPrefix. Each step is a subdirectory with
// Shards shards and a marker, which is written last. The job's key Latest then names the step. All of
// these hold the value whose ID is that of the step.
const (
	CheckpointPrefix = "runs/"
	Shards           = 6
	Marker           = ".metadata"
	Latest           = "latest"
)

// JobDir returns the directory of a job.
func JobDir(job int) string { return fmt.Sprintf("%sjob%02d/", CheckpointPrefix, job) }

// JobDirOf returns the directory of the job that a key belongs to.
func JobDirOf(key string) string {
	job, _, _ := strings.Cut(strings.TrimPrefix(key, CheckpointPrefix), "/")
	return CheckpointPrefix + job + "/"
}

// StepDir returns the directory of a job's step.
func StepDir(jobDir string, step uint64) string { return fmt.Sprintf("%sstep%06d/", jobDir, step) }

// ShardKey returns the key of one of a step's shards.
func ShardKey(stepDir string, shard int) string { return fmt.Sprint(stepDir, "shard", shard) }

// SingleKeyOps returns an operation on one key for each file that op changes, with the times and outcome of op.
func (op *Op) SingleKeyOps() []*Op {
	if !op.Kind.ChangesStep() {
		return []*Op{op}
	}
	var names []string
	for shard := range Shards {
		names = append(names, ShardKey("", shard))
	}
	if op.Kind != SaveShards {
		names = append(names, Marker)
	}
	var ops []*Op
	for _, name := range names {
		single := *op
		single.Kind = map[Kind]Kind{SaveShards: Save, MoveStep: Move, EraseStep: Erase}[op.Kind]
		single.Key += name
		if op.Kind == MoveStep {
			single.Source += name
		}
		ops = append(ops, &single)
	}
	return ops
}
