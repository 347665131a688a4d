resource "aws_vpc" "this" {
  cidr_block = var.cidr
  tags       = { Name = var.name }
}

resource "aws_subnet" "this" {
  vpc_id                  = aws_vpc.this.id
  cidr_block              = var.cidr
  availability_zone       = var.availability_zone
  map_public_ip_on_launch = true
  tags                    = { Name = var.name }
}

resource "aws_internet_gateway" "this" {
  vpc_id = aws_vpc.this.id
  tags   = { Name = var.name }
}

resource "aws_route" "internet" {
  route_table_id         = aws_vpc.this.main_route_table_id
  destination_cidr_block = "0.0.0.0/0"
  gateway_id             = aws_internet_gateway.this.id
}

locals {
  # What each kind of host accepts from the cluster's hosts. The iSCSI portal is on loopback and needs no rule.
  services = {
    node    = { role = "server", protocol = "tcp", from = 7400, to = 7401 }
    witness = { role = "client", protocol = "tcp", from = 7402, to = 7403 }
    gateway = { role = "client", protocol = "tcp", from = 7410, to = 7410 }
    # `cluster drill --ssh` logs in to the other hosts.
    server-ssh = { role = "server", protocol = "tcp", from = 22, to = 22 }
    # ping checks that jumbo frames pass.
    server-icmp = { role = "server", protocol = "icmp", from = -1, to = -1 }
    client-icmp = { role = "client", protocol = "icmp", from = -1, to = -1 }
  }
  roles = toset(["server", "client"])
}

resource "aws_security_group" "this" {
  for_each    = local.roles
  name        = "${var.name}-${each.key}"
  description = "md99 ${each.key}"
  vpc_id      = aws_vpc.this.id
}

resource "aws_vpc_security_group_ingress_rule" "cluster" {
  for_each = {
    for pair in setproduct(keys(local.services), local.roles) :
    "${pair[0]}-from-${pair[1]}" => merge(local.services[pair[0]], { source = pair[1] })
  }
  description                  = each.key
  security_group_id            = aws_security_group.this[each.value.role].id
  referenced_security_group_id = aws_security_group.this[each.value.source].id
  ip_protocol                  = each.value.protocol
  from_port                    = each.value.from
  to_port                      = each.value.to
}

resource "aws_vpc_security_group_ingress_rule" "ssh" {
  for_each          = { for pair in setproduct(local.roles, var.ssh_cidrs) : join(" ", pair) => pair }
  description       = "ssh"
  security_group_id = aws_security_group.this[each.value[0]].id
  cidr_ipv4         = each.value[1]
  ip_protocol       = "tcp"
  from_port         = 22
  to_port           = 22
}

resource "aws_vpc_security_group_egress_rule" "all" {
  for_each          = local.roles
  security_group_id = aws_security_group.this[each.key].id
  cidr_ipv4         = "0.0.0.0/0"
  ip_protocol       = "-1"
}
