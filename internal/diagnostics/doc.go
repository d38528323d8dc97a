// Package diagnostics has no code. Its subpackages observe kvd, and no job depends on them: health
// judges a cluster, web serves its status page, doctor checks a host, bench measures it, and report
// collects those checks and measurements.
package diagnostics
