// Package slurm tests deploy/slurm/kvd.sbatch with real Slurm daemons. Run it with make test-slurm.
//
// Each of the five hosts is a set of namespaces with its own address, name, mounts and disk; see
// testdata/cluster.sh.
package slurm
