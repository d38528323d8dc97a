package health

import (
	"cmp"
	"fmt"
	"time"

	"github.com/dustin/go-humanize"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/sdk/admin"
)

const replaceDrive = "check the kernel log and replace the drive, or remove its --disk-cache-dir"

// driveRemedies is keyed by CacheDrive.fault.
var driveRemedies = map[string]string{
	"stalled": "thaw or remount its file system, or " + replaceDrive,
	"slow":    "stop other work on the drive, or move --disk-cache-dir to a faster one",
	"full":    "free some space on its volume, move --disk-cache-dir to a larger one, or lower --min-free-disk",
	"failing": "make sure that the directory is writable and that ulimit -n is high enough, or " + replaceDrive,
}

// checkDrives reports the drives that a node has taken out of use, and what an earlier cluster has left on them.
func (c *checker) checkDrives(n admin.NodeReport, subject string) {
	for _, d := range n.Status.GetCacheDrives() {
		if d.GetFault() == "" {
			continue
		}
		c.add(Degraded, DriveFailing, []uint64{n.NodeID}, fmt.Sprintf(
			"%s serves reads without its cache drive %s, which is %s (%s) and returns to use by itself once it works; %s",
			subject, d.GetDir(), d.GetFault(), d.GetCause(), cmp.Or(driveRemedies[d.GetFault()], replaceDrive)))
	}
	for _, d := range n.Status.GetWriteDrives() {
		c.checkWriteDrive(n.NodeID, subject, d)
	}
}

func (c *checker) checkWriteDrive(node uint64, subject string, d *kvdv1.WriteDrive) {
	if d.GetFault() != "" {
		c.add(Degraded, DriveFailing, []uint64{node}, fmt.Sprintf(
			"%s cannot store written data in %s (%s), and tries again by itself; "+
				"check the directory's permissions and the kernel log, or name another drive with --write-dir",
			subject, d.GetDir(), d.GetFault()))
	}
	for _, l := range d.GetLeftovers() {
		left := max(time.UnixMilli(l.GetExpiresUnixMs()).Sub(c.cluster.At), 0)
		c.add(Info, LeftoverPieces, []uint64{node}, fmt.Sprintf(
			"%s has %s that was written to an earlier cluster in %s, and deletes it in %s; "+
				"if that cluster had not uploaded everything, run kvd recover with its servers' directories and this one",
			subject, humanize.IBytes(l.GetBytes()), l.GetDir(), formatDuration(left)))
	}
}
