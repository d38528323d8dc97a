package fsutil

import "syscall"

// mediaErrors are the errors with which Linux reports unreadable data. Direct I/O returns ENODATA
// for a bad sector and EILSEQ for a failed integrity check. ext4 and XFS return EBADMSG for a wrong
// checksum and EUCLEAN for corrupt metadata.
var mediaErrors = []error{syscall.EIO, syscall.ENODATA, syscall.EILSEQ, syscall.EBADMSG, syscall.EUCLEAN}
