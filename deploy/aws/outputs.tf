locals {
  connection = {
    for name, host in aws_instance.this :
    name => { ansible_host = host.public_ip, ansible_user = "admin", md99_node_name = name, md99_address = host.private_ip }
  }
  # NVMe device numbers change between boots, but a volume's serial number is its id.
  pools = {
    for name in local.servers : name => [
      for key, disk in local.disks :
      "/dev/disk/by-id/nvme-Amazon_Elastic_Block_Store_${replace(aws_volume_attachment.data[key].volume_id, "-", "")}"
      if disk.host == name
    ]
  }
}

output "inventory" {
  description = "The inventory for deploy/ansible/site.yml."
  value = yamlencode({
    md99_servers = {
      hosts = { for name in local.servers : name => merge(local.connection[name], { md99_pools = local.pools[name] }) }
      vars  = { md99_overwrite_disks = true }
    }
    md99_clients = { hosts = { client = local.connection.client } }
  })
}

output "public_ips" {
  description = "The hosts' addresses for ssh, as the user admin."
  value       = { for name, host in aws_instance.this : name => host.public_ip }
}
