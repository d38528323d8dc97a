// Package mount presents a namespace as a Linux file system, and keeps that file system available
// while the process that serves it is replaced. docs/reference/semantics.md states the behavior that
// programs see.
//
// A mount either is live, and follows its source within a maximum age, or shows a revision, which is a fixed
// version of a dataset.
//
// The mount consists of three packages, each of which imports only those after it:
//
//   - This package mounts the file system on a [Point], supervises the serving process, and
//     restarts and stops it. The overview in supervisor.go describes the restart.
//   - Package [filesystem] implements files, directories and locks with the client's public API.
//   - Package [fuseconn] exchanges FUSE requests and replies with the kernel.
//
// A [Supervisor] runs in the process that the user starts. Each serving process that it starts
// calls [InheritSession], connects to the cluster, and calls [Start]. The resulting [Mount] serves
// requests until [Mount.Stop] ends the mount or [Mount.Leave] leaves it to the next process.
//
// If its namespace is dropped, a mount opens its source again. It finds a tag or a revision ID only
// if the bucket's files are unchanged, and keeps looking at growing intervals of up to five
// minutes. A mount with a revision file keeps its listing, and so does one with --snapshot, which
// stores the listing in --spool-dir and $TMPDIR.
//
// A stopped mount stays in the mount table and fails all calls until the user unmounts it or mounts
// again. Unmounting would let a job that is still running write to the local directory beneath, and
// no permissions on that directory would stop root.
package mount
