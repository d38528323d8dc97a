// Package jobsim simulates training jobs on a fleet that fails.
//
// Other tests check the invariants of one protocol each. This one checks what a training job was
// promised, when several things go wrong at once. It runs whole nodes and clients in virtual time,
// with a bucket that has the jobs' files and the cluster's state, and looks only at what a user can
// see: results of calls, exit statuses, health, the bucket and the files on the disks.
//
// A seed chooses a scenario: a fleet, jobs, and rounds of overlapping events. In each round, the
// jobs run while the events happen. Once those have ended, the jobs that they have spared must save
// and flush a checkpoint without help. Then an operator answers the alarms that are justified, and
// the others must too. The files are:
//
//	scenario_test.go  what a seed chooses
//	job_test.go       the training job
//	bulk_test.go      its calls that rename and delete whole checkpoints
//	events_test.go    preemptions, crashes, restarts and faults
//	trouble_test.go   conflicts, denials and losses that are aimed at one job
//	fleet_test.go     hosts, their disks and their processes
//	network_test.go   their connections
//	bucket_test.go    the bucket and its faults
//	operator_test.go  the end of a round
//	ledger_test.go    the record of what was written and what may be lost
//	checks_test.go    the promises
//	control_test.go   a broken variant that must break one
//	age_test.go       the promise that takes longer than a seed
//	cleanup_test.go   many short jobs, and what they leave behind
//	scale_test.go     a job on many hosts, and how its cost may grow
//	counts_test.go    what that job counts
//
// A ledger records each write, and which events would excuse its loss. For example, losing both
// holders of a file without warning is an excuse. A preemption with 30 seconds of notice is not,
// unless another event gets in the way.
//
// The test of large jobs checks only how its counts grow. Exact counts would depend on the order of
// goroutines, and every change of a protocol would alter them.
//
// The scenario depends only on the seed. The order of goroutines and the nodes' random choices do
// not, so a failure that needs a narrow race may take several runs (-count) to repeat. With -v, the
// nodes' logs appear between the lines of the timeline.
package jobsim
