# The provider is a mock, so these runs contact nothing and need no credentials.
mock_provider "aws" {
  mock_resource "aws_ebs_volume" {
    defaults = { id = "vol-0123" }
  }
}

variables {
  availability_zone = "eu-west-1a"
  ssh_public_key    = "ssh-ed25519 AAAA test"
  ssh_cidrs         = ["203.0.113.7/32"]
}

run "reference_setup" {
  command = plan

  assert {
    condition     = length(aws_instance.this) == 4 && alltrue([for host in aws_instance.this : host.placement_group == "md99"])
    error_message = "All four hosts must be in the placement group."
  }

  assert {
    condition     = alltrue([for host in yamldecode(output.inventory).md99_servers.hosts : length(host.md99_pools) == 5])
    error_message = "The inventory must give each server five disks."
  }

  assert {
    condition     = local.pools.server1[0] == "/dev/disk/by-id/nvme-Amazon_Elastic_Block_Store_vol0123"
    error_message = "Disks must be named by their serial number."
  }

  assert {
    condition     = alltrue([for rule in aws_vpc_security_group_ingress_rule.cluster : rule.cidr_ipv4 == null])
    error_message = "The cluster's ports must be open to its security groups only."
  }

  assert {
    condition     = strcontains(yamldecode(aws_instance.this["client"].user_data).bootcmd[0], "9001")
    error_message = "cloud-init must enable jumbo frames."
  }
}

run "ssh_needs_a_network" {
  command = plan

  variables {
    ssh_cidrs = ["203.0.113.7"]
  }

  expect_failures = [var.ssh_cidrs]
}
