locals {
  servers = ["server1", "server2", "server3"]
  hosts   = merge({ for name in local.servers : name => "server" }, { client = "client" })
  disks = {
    for pair in setproduct(local.servers, ["f", "g", "h", "i", "j"]) :
    join("-", pair) => { host = pair[0], device = "/dev/sd${pair[1]}" }
  }
}

data "aws_ami" "debian" {
  count       = var.ami == null ? 1 : 0
  most_recent = true
  # The Debian project's account.
  owners = ["136693071363"]

  filter {
    name   = "name"
    values = ["debian-12-amd64-*"]
  }
}

resource "aws_key_pair" "this" {
  key_name   = var.name
  public_key = var.ssh_public_key
}

resource "aws_placement_group" "this" {
  name     = var.name
  strategy = var.placement_strategy
}

resource "aws_instance" "this" {
  for_each               = local.hosts
  ami                    = coalesce(var.ami, one(data.aws_ami.debian[*].id))
  instance_type          = each.value == "server" ? var.server_type : var.client_type
  subnet_id              = aws_subnet.this.id
  placement_group        = aws_placement_group.this.name
  vpc_security_group_ids = [aws_security_group.this[each.value].id]
  key_name               = aws_key_pair.this.key_name
  ebs_optimized          = true
  user_data              = templatefile("${path.module}/cloud-init.yaml.tftpl", { hostname = each.key })
  tags                   = { Name = "${var.name}-${each.key}" }

  metadata_options {
    http_tokens = "required"
  }

  root_block_device {
    volume_type = "gp3"
    volume_size = 16
    encrypted   = true
  }

  lifecycle {
    # A new image must not replace all servers at once, which would lose the raft log.
    ignore_changes = [ami, user_data]
  }

  depends_on = [aws_route.internet]
}

resource "aws_ebs_volume" "data" {
  for_each          = local.disks
  availability_zone = var.availability_zone
  type              = "gp3"
  size              = var.disk.size_gib
  iops              = var.disk.iops
  throughput        = var.disk.throughput_mib_s
  encrypted         = true
  tags              = { Name = "${var.name}-${each.key}" }
}

resource "aws_volume_attachment" "data" {
  for_each    = local.disks
  instance_id = aws_instance.this[each.value.host].id
  volume_id   = aws_ebs_volume.data[each.key].id
  device_name = each.value.device
  # A disk that LVM holds open cannot be detached from a running instance.
  stop_instance_before_detaching = true
}
