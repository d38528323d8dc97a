package objecturl

import "regexp"

// hubCommit matches the start of a URL in a repository of the Hugging Face Hub at a full commit ID. The Hub's
// tags do not count, because they can move, and look like branches.
var hubCommit = regexp.MustCompile(`^hf://((models|datasets|spaces|kernels)/)?[^/@]+/[^/@]+@[0-9a-f]{40}/`)

// IsImmutable reports whether the objects under a URL from [URL.Dir] can never change, so that one listing of
// them stays correct.
func IsImmutable(dir string) bool { return hubCommit.MatchString(dir) }
