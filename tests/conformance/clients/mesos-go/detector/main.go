// Prints each report of mesos-go's detector, which mesos-dns uses.
//
// usage: detector zk://HOSTS/PATH
package main

import (
	"fmt"
	"log"
	"os"

	"github.com/mesos/mesos-go/api/v0/detector"
	_ "github.com/mesos/mesos-go/api/v0/detector/zoo"
	mesos "github.com/mesos/mesos-go/api/v0/mesosproto"
)

func report(leader *mesos.MasterInfo) {
	if leader == nil {
		fmt.Println("LOST")
		return
	}
	fmt.Println("LEADER", leader.GetPid())
}

func main() {
	masters, err := detector.New(os.Args[1])
	if err != nil {
		log.Fatal(err)
	}
	if err := masters.Detect(detector.OnMasterChanged(report)); err != nil {
		log.Fatal(err)
	}
	<-masters.Done()
}
