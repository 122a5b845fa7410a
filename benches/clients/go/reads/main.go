// Reads compares gets, lists and watches on two empty clusters, and prints a table:
//
//	reads EVENKEEL_ADDRESSES ETCD_ADDRESSES SECONDS ROUNDS
//
// The systems take turns at each workload, so that both meet the same state of the machine.
package main

import (
	"fmt"
	"log"
	"os"
	"slices"
	"strconv"
	"strings"
	"time"

	"evenkeel/benchmark/store"
)

// Lets the flushes and compactions of the fill end.
const settlingTime = 5 * time.Second

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func positive(text string) int {
	number, err := strconv.Atoi(text)
	if err != nil || number < 1 {
		log.Fatalf("%q: give a whole number from 1", text)
	}
	return number
}

func median(values []float64) float64 {
	slices.Sort(values)
	return (values[(len(values)-1)/2] + values[len(values)/2]) / 2
}

// A system is a cluster, with the client that most workloads use.
type system struct {
	store.Client
	name      string
	addresses []string
}

func (s system) connect() store.Client {
	client, err := store.Connect(s.name, s.addresses)
	check(err)
	return client
}

func filled(name, addresses string) system {
	s := system{name: name, addresses: strings.Split(addresses, ",")}
	s.Client = s.connect()
	scattered.fill(s)
	colocated.fill(s)
	return s
}

func main() {
	if len(os.Args) != 5 {
		log.Fatal("usage: reads EVENKEEL_ADDRESSES ETCD_ADDRESSES SECONDS ROUNDS")
	}
	length, rounds := time.Duration(positive(os.Args[3]))*time.Second, positive(os.Args[4])
	ours, theirs := filled("evenkeel", os.Args[1]), filled("etcd", os.Args[2])
	time.Sleep(settlingTime)
	fmt.Println("| Workload | Evenkeel | etcd | Times as fast as etcd |\n| --- | --- | --- | --- |")
	for _, w := range workloads {
		var ofOurs, ofTheirs, ratios []float64
		for range rounds {
			a, b := w.measure(ours, length), w.measure(theirs, length)
			ofOurs, ofTheirs, ratios = append(ofOurs, a), append(ofTheirs, b), append(ratios, a/b)
		}
		unit, ratio := "/s", median(ratios)
		if w.isDelay {
			unit, ratio = " ms", 1/ratio
		}
		fmt.Printf("| %s | %.1f%s | %.1f%s | %.2f |\n", w.name, median(ofOurs), unit, median(ofTheirs), unit, ratio)
	}
}
