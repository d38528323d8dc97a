// Command model verifies the confirmed read protocol (confirmedread.pml) with Spin. The protocol
// must have no counterexample, and each deliberately broken variant must have one.
//
//	go run ./model                    # small bounds
//	go run ./model -full              # also larger bounds
//	go run ./model -only NAME -trace  # one check, with its counterexample
//
// It requires Spin and a C compiler.
package main
