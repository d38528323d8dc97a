// Package clientname handles the names by which clients appear in logs and on the status page.
//
// A name has the form JOB@HOST:PID, where JOB is the value of KVD_JOB, or else the name of the program. The processes
// of a job thus have names that begin alike. A program can also choose a name of any other form.
package clientname

import (
	"slices"
	"strings"
)

// JobVariable is the environment variable with which a user names a job.
const JobVariable = "KVD_JOB"

// maxJobBytes limits the name of a job, so that a client's name stays within the length that nodes accept.
const maxJobBytes = 64

// Job returns the part of a client's name that the processes of its job share.
func Job(name string) string {
	if at := strings.LastIndexByte(name, '@'); at >= 0 {
		return name[:at]
	}
	return name
}

// WithJob returns a name of the form PROGRAM@HOST:PID with job in place of the program, unless job is empty.
func WithJob(name, job string) string {
	if job == "" {
		return name
	}
	job = strings.ToValidUTF8(job[:min(len(job), maxJobBytes)], "")
	return job + strings.TrimPrefix(name, Job(name))
}

// Interleave returns the first client of each job, then the second client of each, and so on. It otherwise keeps their
// order. If only the start of the result is shown, a job with many processes therefore cannot hide the other jobs.
func Interleave[T any](clients []T, name func(T) string) []T {
	var rounds [][]T
	seen := map[string]int{}
	for _, c := range clients {
		job := Job(name(c))
		round := seen[job]
		seen[job]++
		if round == len(rounds) {
			rounds = append(rounds, nil)
		}
		rounds[round] = append(rounds[round], c)
	}
	return slices.Concat(rounds...)
}
