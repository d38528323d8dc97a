// Command model verifies the confirmed read (confirmedread.pml) and the takeover of a state
// (takeover.pml) with Spin. The protocols must have no counterexample, and each deliberately broken
// variant must have one.
//
//	go run ./test/model                    # small bounds
//	go run ./test/model -full              # also larger bounds
//	go run ./test/model -only NAME -trace  # one check, with its counterexample
//
// It requires Spin and a C compiler.
package main
