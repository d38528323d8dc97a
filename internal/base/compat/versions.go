package compat

// protocol is a string so that the upgrade test can link the builds of future releases with -X.
var protocol = "29-30"

// Protocol has the versions that this build speaks with other processes: as a client, a node, a
// local cache or a part of the CSI driver.
//
// Two processes accept each other if their ranges overlap, and the newer one must then use nothing
// that the older one lacks. Each release raises Max, and works with the release before it. Min may
// therefore rise to that release's Max, after which the code for lower versions can be deleted.
var Protocol = ParseRange(protocol)

// EntryFormat is the newest format of Raft log entries that this build applies. A new kind of entry,
// or a field that changes what an entry does, needs a higher number in Command.Format. An older node
// stops at such an entry instead of misapplying it, so none is proposed until all servers have that
// format. Format 1 has the record of written directories, and the marks of migrated entries.
const EntryFormat = 1

// Agent has the versions of the Python package's requests to its agent. The two are installed
// together, but a running job may start an agent after its package has been replaced. Python's
// number is in _base/compat.py.
var Agent = Range{Min: 7, Max: 8}

// The stored formats. A build writes Max, and reads every version from Min. Raise Max for any change
// that an older build would misread, which includes a new field that it must not ignore. Never raise
// the Min of a format on disk, because users have data in every version.
var (
	// DataDir covers all that a node keeps in its data directory and its write directories. Package
	// migrate has a step for each version after Min.
	DataDir = Format{
		Range: Range{Min: 12, Max: 15},
		IfOlder: "start the kvd that wrote it, and run its kvctl flush and kvctl backup; " +
			"then start this kvd in another directory, and run kvctl restore",
		IfNewer: upgrade,
	}
	// State covers the records and snapshots that --state saves in a bucket.
	State = Format{
		Range: Range{Min: 3, Max: 5},
		IfOlder: "start the kvd that wrote it, run kvctl flush, and save the tagged revisions to files; " +
			"then give this kvd a state under an empty prefix",
		IfNewer: upgrade,
	}
	// Backup covers the files of kvctl backup.
	Backup = Format{
		Range: Range{Min: 6, Max: 7},
		IfOlder: "restore it with the kvctl and kvd that wrote it, and save each namespace with that kvctl dump; " +
			"then run kvctl load",
		IfNewer: upgrade,
	}
	// RevisionFile covers saved revisions, and the computation of their IDs.
	RevisionFile = Format{
		Range:   Range{Min: 2, Max: 2},
		IfOlder: "read it with the kvd that wrote it, or save a new revision",
		IfNewer: upgrade,
	}
	// Index covers the indexes of revisions. Clients read them too, so it is also part of the protocol.
	Index = Format{
		Range:   Range{Min: 5, Max: 5},
		IfOlder: "read it with the kvd that wrote it, or list a new revision",
		IfNewer: upgrade,
	}
	// MountState covers the memory that one serving process of a mount passes to the next: its layout,
	// its meaning, and the capabilities that were negotiated with the kernel.
	MountState = Format{
		Range:   Range{Min: 9, Max: 9},
		IfOlder: "unmount it to upgrade",
		IfNewer: "unmount it to downgrade",
	}
)

const upgrade = "upgrade to the kvd that wrote it"
